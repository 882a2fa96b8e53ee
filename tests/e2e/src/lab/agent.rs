//! nova-agent as a process of the lab, which can be killed and started again while others ask it.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context;

use super::spawn::{NetNs, LabProcess};
use super::wait_for;

/// On a busy machine, with guests under emulation that are taken over or start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(240);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The process, and how it is started.
pub struct NodeAgent {
    argv: Vec<String>,
    control: PathBuf,
    net: NetNs,
    log_dir: PathBuf,
    process: Mutex<Option<LabProcess>>,
}

impl NodeAgent {
    /// Runs `argv` in `net`; returns when `control`, its socket for supervisors, is served.
    ///
    /// # Errors
    /// When it does not come up, with what it said.
    pub fn start(argv: Vec<String>, control: PathBuf, net: NetNs, log_dir: PathBuf) -> anyhow::Result<Self> {
        let agent = Self { argv, control, net, log_dir, process: Mutex::default() };
        agent.restart()?;
        Ok(agent)
    }

    /// Starts it again, with the same command line.
    ///
    /// # Errors
    /// When it does not come up, with what it said.
    pub fn restart(&self) -> anyhow::Result<()> {
        let mut process = LabProcess::start("nova-agent", self.net, &self.log_dir, &self.argv)?;
        wait_for("its control socket", STARTUP_TIMEOUT, || {
            process.check_alive()?;
            // One that was killed leaves its socket behind.
            UnixStream::connect(&self.control).map(drop).context("not there yet")
        })?;
        *self.process() = Some(process);
        Ok(())
    }

    /// Kills it. Nothing happens if it does not run.
    pub fn kill(&self) {
        drop(self.process().take());
    }

    /// Ends it as a service manager does.
    ///
    /// # Errors
    /// As [`Proc::stop`].
    pub fn stop(&self) -> anyhow::Result<()> {
        let process = self.process().take();
        process.map_or(Ok(()), |process| process.stop(STOP_TIMEOUT))
    }

    /// Fails when it has ended by itself.
    ///
    /// # Errors
    /// With its last words.
    pub fn check_alive(&self) -> anyhow::Result<()> {
        self.process().as_mut().map_or(Ok(()), LabProcess::check_alive)
    }

    /// What it said last.
    #[must_use]
    pub fn log_tail(&self) -> String {
        self.process().as_ref().map(LabProcess::log_tail).unwrap_or_default()
    }

    fn process(&self) -> MutexGuard<'_, Option<LabProcess>> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
