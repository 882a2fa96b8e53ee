//! The child processes of the benchmark.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nix::time::ClockId;
use nix::unistd::Pid;
use nova_testkit::programs::{KillOnDrop, log_tail, server_command};

const WAIT_TIMEOUT: Duration = Duration::from_mins(20);
const WAIT_INTERVAL: Duration = Duration::from_millis(5);

/// A child process that is killed when it is dropped.
pub(super) struct Process {
    child: KillOnDrop,
    log: PathBuf,
}

impl Process {
    pub(super) fn spawn(dir: &Path, program: &Path, args: &str) -> anyhow::Result<Self> {
        Self::spawn_with_input(dir, program, args, Stdio::null())
    }

    pub(super) fn spawn_with_input(dir: &Path, program: &Path, args: &str, input: Stdio) -> anyhow::Result<Self> {
        let log = dir.join(program.file_name().context("the program has no name")?).with_extension("log");
        let output = File::create(&log)?;

        let mut command = server_command(program);
        command.args(args.split_whitespace()).current_dir(dir).stdin(input).stdout(output.try_clone()?).stderr(output);

        let child = command.spawn().with_context(|| format!("failed to start {}", program.display()))?;
        Ok(Self { child: KillOnDrop(child), log })
    }

    /// Waits until the process has ended successfully.
    pub(super) fn wait(mut self) -> anyhow::Result<()> {
        let status = self.child.0.wait()?;
        ensure!(status.success(), "{status}: {}", log_tail(&self.log));
        Ok(())
    }

    /// Fails if the process has ended.
    pub(super) fn check_running(&mut self) -> anyhow::Result<()> {
        ensure!(self.child.0.try_wait()?.is_none(), "the process has ended: {}", log_tail(&self.log));
        Ok(())
    }

    pub(super) fn pid(&self) -> anyhow::Result<Pid> {
        Ok(Pid::from_raw(self.child.0.id().try_into()?))
    }

    /// Returns the CPU time of all its threads, including those that have ended.
    pub(super) fn cpu_time(&self) -> anyhow::Result<Duration> {
        Ok(ClockId::pid_cpu_clock_id(self.pid()?)?.now()?.into())
    }

    /// Returns a field of `/proc/PID/status`, such as `VmRSS`, in MiB.
    pub(super) fn memory_mib(&self, field: &str) -> anyhow::Result<f64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid()?))?;
        let kib = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.strip_suffix(" kB"));
        Ok(kib.with_context(|| format!("the process has no {field}"))?.trim().parse::<f64>()? / 1024.0)
    }
}

/// Returns a program of the build that this example belongs to.
pub(super) fn program(name: &str) -> anyhow::Result<PathBuf> {
    let example = std::env::current_exe()?;
    Ok(example.ancestors().nth(2).context("the example is not in a target directory")?.join(name))
}

pub(super) fn wait_until(description: &str, mut is_done: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let started = Instant::now();
    while !is_done()? {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "timed out waiting until {description}");
        std::thread::sleep(WAIT_INTERVAL);
    }
    Ok(())
}
