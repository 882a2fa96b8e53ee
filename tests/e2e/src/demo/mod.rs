//! `cargo xtask demo`: a node with two microVMs, as its node agent, workloads, external callers and operators see it.
//!
//! The commands and their output go to stdout, and progress to stderr. README.md quotes the output, and
//! `tests/demo.rs` compares the two.

mod scenes;
mod shell;
mod workloads;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use self::shell::Shell;
use crate::lab::artifacts::{Artifacts, GuestKind};
use crate::lab::identities::Issuer;
use crate::lab::isolate::{self, Role};
use crate::lab::node::{LabNode, NodeOptions, step};

/// How often the daemons of a kept node are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const SHELL_NOTES: &str = "\
There, `in-web` runs one command, without input or a terminal. Use http:// URLs
in it: the supervisor adds TLS. `nova-supervisor` needs `--socket admin.sock`.";

/// Arguments of `nova-scenario demo`.
#[derive(clap::Args)]
pub struct Args {
    /// Use delegated SVIDs from a real SPIRE
    #[arg(long)]
    spire: bool,
    /// Leave the node running until Ctrl-C
    #[arg(long)]
    keep: bool,
}

/// Runs the demo in fresh namespaces.
///
/// # Errors
/// Fails if the node does not start, or a command does not have the expected result.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let run_dir = match isolate::enter(GuestKind::Microvm)? {
        Role::Outer(code) => return Ok(code),
        Role::Inner(run_dir) => run_dir,
    };

    let mut node = start_node(args, &run_dir)?;
    let shell = Shell::create(&node)?;

    if let Err(error) = present(&mut node, &shell) {
        eprintln!("\n{}", node.log_tails());
        return Err(error);
    }

    eprintln!();
    if args.keep {
        return keep_running(&mut node, &shell);
    }

    step("stopping the node (--keep lets you type these commands)", || node.stop())?;
    Ok(ExitCode::SUCCESS)
}

fn start_node(args: &Args, run_dir: &Path) -> anyhow::Result<LabNode> {
    let artifacts = Artifacts::from_env()?;
    let options = NodeOptions {
        kind: GuestKind::Microvm,
        deployment: workloads::deployment(),
        issuer: if args.spire { Issuer::Spire } else { Issuer::Dev },
        programs: &[artifacts.binary("nova-supervisor")],
        keep_guests: false,
    };

    LabNode::start(&artifacts, &options, run_dir)
}

fn present(node: &mut LabNode, shell: &Shell) -> anyhow::Result<()> {
    step("orders: restarting under its recorded syscall profile", || workloads::confine_orders(node))?;
    scenes::show_all(node, shell)
}

/// Returns only if a daemon exits. On Ctrl-C, the outer process ends the whole namespace.
fn keep_running(node: &mut LabNode, shell: &Shell) -> anyhow::Result<ExitCode> {
    step("policy: restoring the original rules", || node.publish_rules(workloads::RULES))?;

    eprintln!("The node runs until Ctrl-C. For a shell on it, run this in another terminal:\n");
    eprintln!("  {} \\\n    {}", isolate::nsenter_command(), shell.quoted_path()?);
    eprintln!("\n{SHELL_NOTES}");

    loop {
        node.check_alive()?;
        std::thread::sleep(CHECK_INTERVAL);
    }
}
