//! A node in a virtual machine of its own, the one place where a test may be a host on AF_VSOCK.
//!
//! ```text
//! machine: nova-agent --vsock kernel --> nova-supervisor, which knows guests by their CIDs alone <--> world, outside
//!                       \--> QEMU: x, QEMU: service-a
//! ```
//!
//! `tests/e2e/tests/node_vm/mod.rs` boots the machine, whose first process ends in `nova-lab node-vm`. That starts the node, plays the checks in
//! their order, and prints each as a line of JSON.

mod checks;
mod node;

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};

use node::VmNode;

/// Word on the kernel's command line without which nothing is done: AF_VSOCK of a real machine is not ours to open.
pub const CMDLINE_FLAG: &str = "nova.node_vm";
/// Where the machine's image has our programs.
pub const BIN_DIR: &str = "/nova";
/// Where it has those of guests.
pub const GUEST_BIN_DIR: &str = "/nova/guest";
/// Where it has placements, configuration and policy.
pub const CONFIG_DIR: &str = "/nova/node";

/// Name of the file there with certificate and key of the stub of api.stripe.com.
pub const STRIPE_IDENTITY: &str = "stripe.pem";

/// Arguments of `nova-lab node-vm`.
#[derive(clap::Args)]
pub struct Args {
    /// Folder of what the node writes
    #[arg(long, default_value = "/run/node")]
    run: PathBuf,
}

/// What a check showed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CheckResult {
    /// Its name.
    pub check: String,
    /// Whether it holds.
    pub ok: bool,
    /// What was seen, for people.
    pub detail: String,
    /// How long it took.
    pub seconds: f64,
}

/// The names of all checks, in their order.
#[must_use]
pub fn check_names() -> Vec<String> {
    checks::CHECKS.iter().map(|(name, _)| (*name).to_owned()).collect()
}

/// Plays all checks. The first that fails ends it: those after it need what it has shown.
///
/// # Errors
/// When this is no machine of ours, or the node does not start.
pub fn run(args: &Args) -> anyhow::Result<()> {
    let command_line = std::fs::read_to_string("/proc/cmdline").context("/proc/cmdline")?;
    if !command_line.split_whitespace().any(|word| word == CMDLINE_FLAG) {
        bail!("this runs only in the virtual machine that `cargo xtask test --all` boots");
    }
    let mut node = VmNode::start(&args.run)?;
    for (name, run_check) in checks::CHECKS {
        let start = Instant::now();
        let outcome = run_check(&mut node);
        let ok = outcome.is_ok();
        let detail = outcome.unwrap_or_else(|error| format!("{error:#}"));
        let check = CheckResult { check: name.to_owned(), ok, detail, seconds: start.elapsed().as_secs_f64() };
        println!("{}", serde_json::to_string(&check)?);
        if !ok {
            println!("{}", node.log_tails());
            break;
        }
    }
    Ok(())
}
