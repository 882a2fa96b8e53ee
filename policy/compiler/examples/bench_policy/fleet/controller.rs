//! Runs `nova-policy controller`, and observes it from outside.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::signal::{Signal, kill};
use nix::sys::time::TimeValLike;
use serde::{Deserialize, Serialize};

use super::process::{Process, program, wait_until};

const COMMAND: &str =
    "controller --rules rules --workloads workloads --key key.pem --key-id k1 --state state --output out --lab";
/// Longer than the controller's minimum time between two statuses.
const IDLE_TIME: Duration = Duration::from_millis(1100);

/// A running controller with the gate on.
pub(super) struct Controller {
    dir: PathBuf,
    pub(super) process: Process,
}

#[derive(Serialize)]
pub(super) struct ColdStart {
    pub(super) seconds: f64,
    pub(super) cpu_seconds: f64,
    pub(super) memory_mib: i64,
}

/// The parts of `status.json` that the benchmark checks.
#[derive(Deserialize)]
pub(super) struct Status {
    pub(super) written: Vec<String>,
    held: Vec<serde_json::Value>,
    problems: Vec<serde_json::Value>,
    failed: serde_json::Map<String, serde_json::Value>,
}

impl Controller {
    /// Creates the keys, and adopts the rules in `dir` with `--once`. No earlier child process may have used more memory.
    pub(super) fn cold_start(dir: &Path) -> anyhow::Result<ColdStart> {
        fs::write(dir.join("approvers.json"), "{}")?;
        fs::create_dir(dir.join("approvals"))?;
        Process::spawn(dir, &program("nova-policy")?, "keygen --key-id k1 -o key.pem --public keys.json")?.wait()?;

        let before = getrusage(UsageWho::RUSAGE_CHILDREN)?;
        let started = std::time::Instant::now();
        Process::spawn(dir, &program("nova-policy")?, &format!("{COMMAND} --once"))?.wait()?;

        let after = getrusage(UsageWho::RUSAGE_CHILDREN)?;
        let cpu = after.user_time() + after.system_time() - before.user_time() - before.system_time();
        Ok(ColdStart {
            seconds: started.elapsed().as_secs_f64(),
            cpu_seconds: cpu.num_milliseconds() as f64 / 1e3,
            memory_mib: after.max_rss() / 1024,
        })
    }

    /// Starts the controller, and waits until it has checked all bundles.
    pub(super) fn start(dir: &Path) -> anyhow::Result<Self> {
        let last = changed_at(&dir.join("state/status.json"))?;
        let args = format!("{COMMAND} --approvers approvers.json --approvals approvals");
        let controller = Self { dir: dir.to_owned(), process: Process::spawn(dir, &program("nova-policy")?, &args)? };

        controller.wait_for_status(last)?;
        controller.wait_until_idle()?;
        Ok(controller)
    }

    /// Says that the input files are complete, which skips the debouncing.
    pub(super) fn reload(&self) -> anyhow::Result<()> {
        Ok(kill(self.process.pid()?, Signal::SIGHUP)?)
    }

    /// Waits until the controller uses less than a fifth of a core.
    pub(super) fn wait_until_idle(&self) -> anyhow::Result<()> {
        wait_until("the controller is idle", || {
            let before = self.process.cpu_time()?;
            std::thread::sleep(IDLE_TIME);
            Ok(self.process.cpu_time()? - before < IDLE_TIME / 5)
        })
    }

    pub(super) fn status_changed_at(&self) -> anyhow::Result<Duration> {
        changed_at(&self.dir.join("state/status.json"))
    }

    pub(super) fn wait_for_status(&self, last: Duration) -> anyhow::Result<()> {
        wait_until("the status is written", || Ok(self.status_changed_at()? != last))
    }

    /// Returns the status, and fails if it has a problem.
    pub(super) fn status(&self) -> anyhow::Result<Status> {
        let status: Status = serde_json::from_slice(&fs::read(self.dir.join("state/status.json"))?)?;
        let Status { held, problems, failed, .. } = &status;

        ensure!(held.is_empty() && problems.is_empty() && failed.is_empty(), "{held:?} {problems:?} {failed:?}");
        Ok(status)
    }

    pub(super) fn rules_changed_at(&self, tenant: &str) -> anyhow::Result<Duration> {
        changed_at(&self.dir.join(format!("rules/{tenant}.yaml")))
    }

    pub(super) fn bundle_changed_at(&self, node: usize) -> anyhow::Result<Duration> {
        changed_at(&self.dir.join(format!("out/node-{node}/bundle.tar.gz")))
    }

    /// Waits until each of `nodes` has a bundle that is newer than `time`, and returns the time of the newest.
    pub(super) fn wait_for_bundles(
        &self,
        nodes: impl Iterator<Item = usize>,
        time: Duration,
    ) -> anyhow::Result<Duration> {
        let mut newest = time;
        for node in nodes {
            wait_until("the bundle is written", || Ok(self.bundle_changed_at(node)? > time))?;
            newest = newest.max(self.bundle_changed_at(node)?);
        }
        Ok(newest)
    }
}

/// Returns the time since the Unix epoch at which a file was renamed into place. The modification time can be ahead.
fn changed_at(path: &Path) -> anyhow::Result<Duration> {
    let metadata = fs::metadata(path)?;
    Ok(Duration::new(metadata.ctime().try_into()?, metadata.ctime_nsec().try_into()?))
}
