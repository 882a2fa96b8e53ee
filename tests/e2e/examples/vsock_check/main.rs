//! Tests the guest link over real `AF_VSOCK`. Both ends run in one VM, connected by the kernel's vsock loopback
//! transport.
//!
//! ```text
//! virtual machine: nova-init --> nova-relay (host_cid 1, the loopback CID)
//!                            \-> this program, acting as the app and (with the supervisor's code)
//!                            as the supervisor
//!   supervisor part, host port 15001  <== AF_VSOCK ==  nova-relay  <-- TCP --  app part
//!   supervisor part                   == AF_VSOCK ==>  nova-relay, guest port 15080  -- TCP -->  app part
//! ```
//!
//! The `vsock` integration test boots the VM, and reads the results from its console.

mod app;
mod fixture;
mod from_guest;
mod inbound;
mod supervisor_process;
mod to_guest;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;
use nova_e2e::vm_checks;

use self::fixture::{Fixture, HOST_PORT};
use self::inbound::GuestAcceptor;

/// Timeout for one check, allowing for emulation on a loaded machine.
const CHECK_TIMEOUT: Duration = Duration::from_secs(90);

fn main() -> ExitCode {
    match run() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("vsock_check: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs all checks and returns whether they passed.
fn run() -> anyhow::Result<bool> {
    vm_checks::require_test_vm()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run_all())
}

async fn run_all() -> anyhow::Result<bool> {
    let fixture = Fixture::from_environment()?;
    let byte_counts = app::start().await?;
    let mut acceptor = GuestAcceptor::listen(HOST_PORT, fixture.table())?;
    let mut report = Reporter::default();
    from_guest::checks(&mut report, &fixture, &mut acceptor).await;
    to_guest::checks(&mut report, &fixture, byte_counts).await;
    supervisor_process::checks(&mut report, &fixture).await;
    Ok(report.failed == 0)
}

/// Result of a check. The `Ok` value is a human-readable detail.
type CheckResult = anyhow::Result<String>;

/// Runs checks and prints each result as soon as it is known.
#[derive(Default)]
struct Reporter {
    failed: usize,
}

impl Reporter {
    async fn check(&mut self, name: &str, future: impl Future<Output = CheckResult>) {
        let start = Instant::now();
        let outcome = tokio::time::timeout(CHECK_TIMEOUT, future).await;
        let outcome = outcome.unwrap_or_else(|_| bail!("timed out after {CHECK_TIMEOUT:?}"));

        self.failed += usize::from(outcome.is_err());
        vm_checks::report(name, outcome, start.elapsed());
    }
}
