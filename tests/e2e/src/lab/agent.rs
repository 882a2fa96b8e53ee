//! nova-agent as a process of the lab, which can be killed and started again while others ask it.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context;

use super::spawn::{Net, Proc};
use super::wait_for;

/// On a busy machine, with guests under emulation that are taken over or start.
const START: Duration = Duration::from_secs(240);
const PROMPT: Duration = Duration::from_secs(20);

/// The process, and how it is started.
pub struct Agent {
    argv: Vec<String>,
    control: PathBuf,
    net: Net,
    logs: PathBuf,
    running: Mutex<Option<Proc>>,
}

impl Agent {
    /// Runs `argv` in `net`; returns when `control`, its socket for supervisors, is served.
    ///
    /// # Errors
    /// When it does not come up, with what it said.
    pub fn start(argv: Vec<String>, control: PathBuf, net: Net, logs: PathBuf) -> anyhow::Result<Self> {
        let agent = Self { argv, control, net, logs, running: Mutex::default() };
        agent.start_again()?;
        Ok(agent)
    }

    /// Starts it again, with the same command line.
    ///
    /// # Errors
    /// When it does not come up, with what it said.
    pub fn start_again(&self) -> anyhow::Result<()> {
        let mut running = Proc::start("nova-agent", self.net, &self.logs, &self.argv)?;
        wait_for("its control socket", START, || {
            running.check()?;
            // One that was killed leaves its socket behind.
            UnixStream::connect(&self.control).map(drop).context("not there yet")
        })?;
        *self.running() = Some(running);
        Ok(())
    }

    /// Kills it. Nothing happens if it does not run.
    pub fn kill(&self) {
        drop(self.running().take());
    }

    /// Ends it as a service manager does.
    ///
    /// # Errors
    /// As [`Proc::stop`].
    pub fn stop(&self) -> anyhow::Result<()> {
        let running = self.running().take();
        running.map_or(Ok(()), |running| running.stop(PROMPT))
    }

    /// Fails when it has ended by itself.
    ///
    /// # Errors
    /// With its last words.
    pub fn check(&self) -> anyhow::Result<()> {
        self.running().as_mut().map_or(Ok(()), Proc::check)
    }

    /// What it said last.
    #[must_use]
    pub fn log_tail(&self) -> String {
        self.running().as_ref().map(Proc::log_tail).unwrap_or_default()
    }

    fn running(&self) -> MutexGuard<'_, Option<Proc>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
