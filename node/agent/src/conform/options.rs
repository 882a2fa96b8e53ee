//! What is played, and for how long.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

/// Options of `conform`.
#[derive(Debug, Clone, Args)]
pub struct ConformOptions {
    /// The agent's socket for supervisors. No other supervisor may be connected meanwhile.
    #[arg(long, value_name = "SOCKET")]
    pub control_socket: PathBuf,
    /// User that the agent runs as, if it is neither root nor ours.
    #[arg(long, value_name = "UID")]
    pub agent_uid: Option<u32>,
    /// Play the supervisor of this workload alone.
    #[arg(long, value_name = "WORKLOAD", default_value = "", hide_default_value = true)]
    pub dedicated: String,
    /// What the supervisor does besides serving. May be repeated.
    #[arg(long, value_enum, default_values_t = [Scenario::SecondSlot, Scenario::LostStream, Scenario::Restart])]
    pub play: Vec<Scenario>,
    /// Milliseconds that an address must rest between two pods.
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    pub cooldown_ms: u64,
    /// Seconds to watch at most; it ends earlier when every rule has mattered.
    #[arg(long, default_value_t = 60)]
    pub seconds: u64,
    /// End at the first rule that is broken.
    #[arg(long)]
    pub fail_fast: bool,
    /// Count a rule that never mattered as a failure.
    #[arg(long)]
    pub complete: bool,
    /// Print one JSON object.
    #[arg(long)]
    pub json: bool,
}

/// What a supervisor can go through.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// A second instance connects, and stays.
    SecondSlot,
    /// The stream breaks, and the same instance calls again at once.
    LostStream,
    /// The instance ends, and another one comes in its slot.
    Restart,
    /// No SVID ever comes.
    NoSvid,
    /// No app ever answers.
    NeverHealthy,
    /// No drain is ever over.
    NeverDrained,
}
