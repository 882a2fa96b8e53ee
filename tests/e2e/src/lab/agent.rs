//! Runs the node agent as a lab process that can be killed and restarted while other threads use it.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::spawn::{LabProcess, NetNs};

/// Startup timeout, allowing for emulated guests that boot or are adopted on a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(240);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The node agent process and its command line.
pub struct NodeAgent {
    argv: Vec<String>,
    control: PathBuf,
    net: NetNs,
    log_dir: PathBuf,
    process: Mutex<Option<LabProcess>>,
}

impl NodeAgent {
    /// Runs `argv` in `net` and waits until `control`, the socket for supervisors, accepts connections.
    pub fn start(argv: Vec<String>, control: PathBuf, net: NetNs, log_dir: PathBuf) -> anyhow::Result<Self> {
        let agent = Self { argv, control, net, log_dir, process: Mutex::default() };
        agent.restart()?;
        Ok(agent)
    }

    /// Starts the agent again with the same command line.
    pub fn restart(&self) -> anyhow::Result<()> {
        let mut process = LabProcess::start("nova-agent", self.net, &self.log_dir, &self.argv)?;
        process.wait_for_socket(&self.control, STARTUP_TIMEOUT)?;
        *self.process() = Some(process);
        Ok(())
    }

    /// Kills the agent if it is running.
    pub fn kill(&self) {
        drop(self.process().take());
    }

    /// Stops the agent gracefully with [`LabProcess::stop`].
    pub fn stop(&self) -> anyhow::Result<()> {
        let process = self.process().take();
        process.map_or(Ok(()), |process| process.stop(STOP_TIMEOUT))
    }

    /// Fails with the tail of the agent's log if it has exited unexpectedly.
    pub fn check_alive(&self) -> anyhow::Result<()> {
        self.process().as_mut().map_or(Ok(()), LabProcess::check_alive)
    }

    /// Returns the PID, or `None` if the agent is not running.
    pub fn pid(&self) -> Option<u32> {
        self.process().as_ref().map(LabProcess::pid)
    }

    /// Returns the last lines of the agent's log.
    pub fn log_tail(&self) -> String {
        self.process().as_ref().map(LabProcess::log_tail).unwrap_or_default()
    }

    fn process(&self) -> MutexGuard<'_, Option<LabProcess>> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
