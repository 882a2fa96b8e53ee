//! Tests the guest link over `AF_VSOCK` inside a dedicated VM. No test opens `AF_VSOCK` sockets on the host.
//!
//! ```text
//! nova-init, nova-relay, nova-supervisor, examples/vsock_check -> image -> QEMU, emulated -> serial log -> results
//! ```
//!
//! The checks are implemented in `examples/vsock_check`.

mod machine;

use anyhow::{Context, ensure};
use nova_e2e::lab::artifacts::Artifacts;

use crate::scenario::check_all;

/// Listed here so that a check that did not run fails.
const CHECKS: &[&str] = &[
    "the supervisor's port can be bound only once",
    "a presence connection is identified by peer CID",
    "a proxy connection is identified by peer CID and supports half-close",
    "a dependency hello carries the target, not the source",
    "a hello naming another workload is attributed to the peer",
    "another endpoint's boot token is rejected and attributed to the peer",
    "a host-only hello from a guest is rejected",
    "a malformed hello is rejected",
    "an incomplete hello times out after two seconds",
    "connecting to the host CID does not change the peer identity",
    "a process cannot choose its source CID",
    "an undeclared port reports Absent",
    "a port without a listener reports Refused",
    "a wrong boot token is denied",
    "the relay rejects a peer other than the host",
    "an unconfigured guest accepts a configuration only from the host",
    "connecting to a port without a relay fails immediately",
    "connecting to an unknown CID fails immediately",
    "a server-first stream carries 8 MiB each way, then EOF",
    "the app receives all data after half-closing",
    "200 concurrent connections are all served",
    "the supervisor process closes connections from an unknown CID",
];

#[test]
#[ignore = "microvm: needs root and QEMU"]
fn guest_link_in_vm() -> anyhow::Result<()> {
    let output = machine::run(&Artifacts::from_env()?);
    let result = |name| {
        let check = output.checks.get(name).context("did not run")?;
        ensure!(check.ok, "{}", check.detail);
        Ok(())
    };
    println!("{}\n{}", output.serial, output.exit_summary);
    check_all(CHECKS.iter().map(|name| (name, result(*name))))
}
