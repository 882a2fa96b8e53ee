//! The guest link over AF_VSOCK, for real: both ends of it in one virtual machine, over the kernel's loopback transport.
//!
//! ```text
//! virtual machine: nova-init --> nova-relay (host_cid 1: the loopback's name for "the other end")
//!                            \-> this program, which plays the app and, with the supervisor's own code, the supervisor
//!   supervisor part, host port 15001  <== AF_VSOCK ==  nova-relay  <-- TCP --  app part
//!   supervisor part                   == AF_VSOCK ==>  nova-relay, guest port 15080  -- TCP -->  app part
//! ```
//!
//! Each check is one line of JSON on the console, `{"check":..,"ok":..,"detail":..,"ms":..}`, and a last line counts them.
//! `tests/e2e/tests/vsock/mod.rs` boots the machine and reads them.

mod app;
mod arrivals;
mod from_guest;
mod stand;
mod to_guest;
mod whole;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};

use self::arrivals::GuestAcceptor;
use self::stand::{HOST_PORT, Fixture};

/// Word on the kernel's command line without which nothing is tried: AF_VSOCK of a real machine is not ours to open.
const OPT_IN_PARAM: &str = "nova.vsock_check";
/// Longest time for one check, under an emulator beside a busy compiler.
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

/// Runs every check; whether all of them hold.
fn run() -> anyhow::Result<bool> {
    let command_line = std::fs::read_to_string("/proc/cmdline").context("/proc/cmdline")?;
    if !command_line.split_whitespace().any(|param| param == OPT_IN_PARAM) {
        bail!("this runs only in the virtual machine that `cargo test -p nova-e2e --test vsock` boots");
    }
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run_all())
}

async fn run_all() -> anyhow::Result<bool> {
    let fixture = Fixture::from_environment()?;
    let apps = app::start().await?;
    let mut acceptor = GuestAcceptor::listen(HOST_PORT, fixture.table())?;
    let mut report = Reporter::default();
    from_guest::checks(&mut report, &fixture, &mut acceptor).await;
    to_guest::checks(&mut report, &fixture, apps).await;
    whole::checks(&mut report, &fixture).await;
    println!("{}", serde_json::json!({"done": report.checks, "failed": report.failed}));
    Ok(report.failed == 0)
}

/// What a check found out, for people.
type CheckResult = anyhow::Result<String>;

/// Says what each check showed, as soon as it is known.
#[derive(Default)]
struct Reporter {
    checks: usize,
    failed: usize,
}

impl Reporter {
    async fn check(&mut self, name: &str, future: impl Future<Output = CheckResult>) {
        let start = Instant::now();
        let outcome = tokio::time::timeout(CHECK_TIMEOUT, future).await.unwrap_or_else(|_| bail!("not done within {CHECK_TIMEOUT:?}"));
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
