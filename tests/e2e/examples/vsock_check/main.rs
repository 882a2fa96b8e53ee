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
//! Each check prints one JSON line to the console, `{"check":..,"ok":..,"detail":..,"ms":..}`, followed by a summary
//! line. The `vsock` integration test boots the VM and parses this output.

mod app;
mod fixture;
mod from_guest;
mod inbound;
mod supervisor_process;
mod to_guest;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};

use self::fixture::{Fixture, HOST_PORT};
use self::inbound::GuestAcceptor;

/// Kernel command line parameter that must be present, so that the checks never open `AF_VSOCK` sockets on a real host.
const OPT_IN_PARAM: &str = "nova.vsock_check";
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
    let command_line = std::fs::read_to_string("/proc/cmdline").context("/proc/cmdline")?;
    if !command_line.split_whitespace().any(|param| param == OPT_IN_PARAM) {
        bail!("this runs only in the virtual machine that `cargo test -p nova-e2e --test vsock` boots");
    }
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
    println!("{}", serde_json::json!({"done": report.checks, "failed": report.failed}));
    Ok(report.failed == 0)
}

/// Result of a check. The `Ok` value is a human-readable detail.
type CheckResult = anyhow::Result<String>;

/// Runs checks and prints each result as soon as it is known.
#[derive(Default)]
struct Reporter {
    checks: usize,
    failed: usize,
}

impl Reporter {
    async fn check(&mut self, name: &str, future: impl Future<Output = CheckResult>) {
        let start = Instant::now();
        let outcome = tokio::time::timeout(CHECK_TIMEOUT, future).await;
        let outcome = outcome.unwrap_or_else(|_| bail!("timed out after {CHECK_TIMEOUT:?}"));
        self.checks += 1;
        self.failed += usize::from(outcome.is_err());

        let (ok, detail) = match outcome {
            Ok(detail) => (true, detail),
            Err(error) => (false, format!("{error:#}")),
        };

        let ms = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
        println!("{}", serde_json::json!({"check": name, "ok": ok, "detail": detail, "ms": ms}));
    }
}
