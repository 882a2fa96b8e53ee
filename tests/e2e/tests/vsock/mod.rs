//! The guest link over AF_VSOCK, in a virtual machine of its own: no test ever opens AF_VSOCK on the machine it runs on.
//!
//! ```text
//! nova-init, nova-relay, nova-supervisor, examples/vsock_check -> image -> QEMU, emulated -> serial log -> results
//! ```
//!
//! The checks are implemented in `examples/vsock_check`.

mod machine;

use anyhow::{Context, ensure};
use nova_e2e::lab::stage::Artifacts;

use crate::scenario::check_all;

/// Listed here so that a check that did not run fails.
const CHECKS: &[&str] = &[
    "the supervisor's port can be taken only once",
    "the relay's presence arrives as the peer's CID",
    "a proxy connection arrives as the peer's CID and keeps half-close",
    "a dependency connection names what it wants, not who wants it",
    "a hello that names another workload is still the peer's",
    "another endpoint's boot token is refused as the peer's",
    "a hello that only the host may send is refused",
    "bytes that are no hello are refused",
    "a guest that says nothing is closed after two seconds",
    "dialling the host by its other CID changes nobody's identity",
    "a process cannot choose the CID that it dials from",
    "a port that the guest does not declare is absent",
    "a port on which the app does not listen is refused",
    "a wrong boot token is denied",
    "a relay closes a peer that is not its host",
    "a guest that waits for its configuration takes none that is not its host's",
    "a port on which no relay listens fails at once",
    "a CID that no guest has fails at once",
    "the server speaks first and 8 MiB go each way, then the end",
    "the app ends its side first and still gets everything",
    "200 connections at once are all served",
    "the whole supervisor closes a CID that no endpoint has",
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
