//! Runs a node inside a VM, the only place where a test may act as an `AF_VSOCK` host.
//!
//! ```text
//! node VM: node agent --vsock kernel --> nova-supervisor (identifies guests by CID only) <--> world, outside
//!                       \--> QEMU: x, QEMU: service-a
//! ```
//!
//! The `node_vm` integration test boots the VM, whose init process finally runs `nova-scenario node-vm`. That starts the
//! node, runs the checks in order and prints each result as a line of JSON.

mod checks;
mod node;

use std::path::PathBuf;
use std::time::Instant;

use self::node::VmNode;
use crate::vm_checks;

/// Directory of the host binaries in the VM image.
pub const BIN_DIR: &str = "/nova";
/// Directory of the guest binaries in the VM image.
pub const GUEST_BIN_DIR: &str = "/nova/guest";
/// Directory of the placements, configuration and policy in the VM image.
pub const CONFIG_DIR: &str = "/nova/node";

/// Name of the file in [`CONFIG_DIR`] with the certificate and key of the api.stripe.com stub.
pub const STRIPE_IDENTITY: &str = "stripe.pem";

/// Arguments of `nova-scenario node-vm`.
#[derive(clap::Args)]
pub struct Args {
    /// Directory for the node's runtime files
    #[arg(long, default_value = "/run/node")]
    run: PathBuf,
}

/// Returns the names of all checks, in execution order.
pub fn check_names() -> impl Iterator<Item = &'static str> {
    checks::CHECKS.iter().map(|(name, _)| *name)
}

/// Runs the checks in order and stops at the first failure, since later checks depend on earlier ones.
///
/// # Errors
/// Fails outside the test VM, or if the node does not start.
pub fn run(args: &Args) -> anyhow::Result<()> {
    vm_checks::require_test_vm()?;

    let mut node = VmNode::start(&args.run)?;
    for (name, run_check) in checks::CHECKS {
        let start = Instant::now();
        let outcome = run_check(&mut node);
        let has_failed = outcome.is_err();

        vm_checks::report(name, outcome, start.elapsed());
        if has_failed {
            println!("{}", node.log_tails());
            break;
        }
    }

    Ok(())
}
