//! Command-line options of the conformance checker.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

/// Options of `nova-agent conform`.
#[derive(Debug, Clone, Args)]
pub struct ConformOptions {
    /// The agent's control socket; no other supervisor may be connected
    #[arg(long, value_name = "SOCKET")]
    pub control_socket: PathBuf,
    /// UID of the agent, if it is neither root nor the current user
    #[arg(long, value_name = "UID")]
    pub agent_uid: Option<u32>,
    /// Act as the dedicated supervisor of this workload
    #[arg(long, value_name = "WORKLOAD", default_value = "", hide_default_value = true)]
    pub dedicated: String,
    /// Scenario to simulate besides normal serving (repeatable)
    #[arg(long, value_enum, default_values_t = [Scenario::SecondSlot, Scenario::LostStream, Scenario::Restart])]
    pub scenario: Vec<Scenario>,
    /// Minimum delay before an IP address is reused, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    pub cooldown_ms: u64,
    /// Maximum duration; the run ends once every rule has been exercised
    #[arg(long, default_value_t = 60)]
    pub seconds: u64,
    /// Stop at the first violation
    #[arg(long)]
    pub fail_fast: bool,
    /// Fail if any rule was never exercised
    #[arg(long)]
    pub complete: bool,
    /// Print the report as a JSON object
    #[arg(long)]
    pub json: bool,
}

/// A supervisor behaviour to simulate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// A second instance connects and stays connected
    SecondSlot,
    /// The stream breaks and the same instance reconnects immediately
    LostStream,
    /// The instance exits and a new one takes its slot
    Restart,
    /// SVIDs are never issued
    NoSvid,
    /// Health checks never succeed
    NeverHealthy,
    /// Drains never complete
    NeverDrained,
}
