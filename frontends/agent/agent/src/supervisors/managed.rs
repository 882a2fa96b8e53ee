//! Starts, monitors and restarts a single supervisor process.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::backoff::Backoff;
use nova_launcher::{Launch, vacate_uid};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use super::{SupervisorRecord, jail};
use crate::children::{ManagedProcess, ProcessMarkers, ProcessRecord, RecordStore};
use crate::net::flows::{DedicatedNetwork, FlowManager};

/// Initial restart delay. The other slot, if there is one, serves in the meantime.
const MIN_RESTART_DELAY: Duration = Duration::from_millis(200);
/// Maximum restart delay. A supervisor that keeps failing needs an operator.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(30);
/// Time allowed for an adopted supervisor to flush its log, after it has drained its connections.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Name of the managed syscall supervisor.
pub const SYSCALL_SUPERVISOR: &str = "syscalls";

/// Settings for launching supervisors.
#[derive(Debug)]
pub struct SupervisorLauncher {
    /// Path of the agent binary, which acts as the launcher.
    pub self_exe: PathBuf,
    /// Path of `nova-supervisor`.
    pub program: PathBuf,
    /// Network namespace for supervisors without a dedicated network, or `None` for the agent's.
    pub namespace: Option<PathBuf>,
    /// The agent's run directory, which holds the supervisor logs.
    pub run_dir: PathBuf,
    /// Whether supervisors run in [jails](jail).
    pub is_jailed: bool,
    /// The root certificates of jailed supervisors, as a PEM file.
    pub system_roots: Option<PathBuf>,
    /// Time allowed for an adopted supervisor to drain its connections.
    pub drain_timeout: Duration,
    /// Records persisted for the next agent process.
    pub records: RecordStore<SupervisorRecord>,
}

impl SupervisorLauncher {
    /// Kills any processes left under an exited supervisor's dedicated UID. They could still hold its keys and
    /// addresses.
    pub(super) async fn kill_leftovers(&self, name: &str, user: Option<u32>) {
        let Some(user) = user else { return };
        if let Err(error) = vacate_uid(&self.self_exe, user).await {
            tracing::warn!(supervisor = name, "{error}");
        }
    }
}

/// The status of a managed supervisor.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupervisorStatus {
    /// `shared-<slot>`, or `<workload>.<tenant>` for a dedicated instance.
    pub name: String,
    /// The workload served, as `TENANT/NAME`, if this is a dedicated instance.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub dedicated: String,
    /// PID, or 0 while waiting to be started.
    pub pid: u32,
    pub restarts: u64,
    /// Whether the process was adopted with a program or configuration that has changed since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_outdated: bool,
    /// Cause of the most recent exit or start failure.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// Handle to a supervisor that is kept running until [`Self::stop`] is called.
#[derive(Debug)]
pub(super) struct ManagedSupervisor {
    stop: watch::Sender<bool>,
    replace: Arc<Notify>,
    status: watch::Receiver<SupervisorStatus>,
    task: JoinHandle<()>,
    network: Option<(Arc<FlowManager>, DedicatedNetwork)>,
}

impl ManagedSupervisor {
    /// Adopts `orphan` if its configuration path and network match, and starts a new process otherwise. `user` is the
    /// supervisor's dedicated UID, if any.
    pub(super) fn new(
        launcher: &Arc<SupervisorLauncher>,
        name: String,
        dedicated: String,
        config: PathBuf,
        network: Option<(Arc<FlowManager>, DedicatedNetwork)>,
        user: Option<u32>,
        orphan: Option<SupervisorRecord>,
    ) -> Self {
        let (stop, stopped) = watch::channel(false);
        let (status, status_rx) = watch::channel(SupervisorStatus { name, dedicated, ..SupervisorStatus::default() });
        let dedicated_network = network.as_ref().map(|(_, dedicated_network)| *dedicated_network);
        let launcher = Arc::clone(launcher);
        let replace = Arc::new(Notify::new());
        let monitor = SupervisorMonitor { launcher, config, dedicated_network, user, status };
        let task = tokio::spawn(monitor.run(orphan, stopped, Arc::clone(&replace)));
        Self { stop, replace, status: status_rx, task, network }
    }

    /// Restarts the running process gracefully. Does nothing if there is none, or if it is already stopping.
    pub(super) fn replace(&self) {
        tracing::debug!(supervisor = self.status().name, "replacing supervisor");
        self.replace.notify_waiters();
    }

    pub(super) fn status(&self) -> SupervisorStatus {
        self.status.borrow().clone()
    }

    /// Stops the supervisor, waits for it to exit and removes its network.
    pub(super) async fn stop(self) {
        tracing::debug!(supervisor = self.status().name, "stopping supervisor");
        self.stop.send_replace(true);
        let _ = self.task.await;
        if let Some((flows, dedicated_network)) = self.network {
            remove_network(&flows, dedicated_network).await;
        }
    }
}

struct SupervisorMonitor {
    launcher: Arc<SupervisorLauncher>,
    config: PathBuf,
    dedicated_network: Option<DedicatedNetwork>,
    user: Option<u32>,
    status: watch::Sender<SupervisorStatus>,
}

impl SupervisorMonitor {
    async fn run(self, orphan: Option<SupervisorRecord>, mut stopped: watch::Receiver<bool>, replace: Arc<Notify>) {
        let name = self.status.borrow().name.clone();
        let mut backoff = Backoff::new(MIN_RESTART_DELAY, MAX_RESTART_DELAY);

        let mut process = self.adopt(&name, orphan).await;
        if process.is_none() {
            self.launcher.kill_leftovers(&name, self.user).await;
        }

        loop {
            let started = match process.take() {
                Some(adopted) => Ok(adopted),
                None => self.spawn(&name),
            };

            let reason = match started {
                Ok(mut child) => {
                    self.status.send_modify(|status| status.pid = child.pid());
                    let exit = tokio::select! {
                        exit_reason = child.wait() => Some(exit_reason),
                        () = stop_requested(&mut stopped) => None,
                        () = replace.notified() => None,
                    };

                    child.stop().await;
                    self.launcher.kill_leftovers(&name, self.user).await;
                    self.status.send_modify(|status| {
                        status.pid = 0;
                        status.is_outdated = false;
                    });

                    match exit {
                        Some(exit_reason) => exit_reason,
                        None if *stopped.borrow() || stopped.has_changed().is_err() => {
                            return self.launcher.records.remove(&name);
                        }
                        None => continue,
                    }
                }
                Err(error) => format!("cannot start {}: {error}", self.program(&name).display()),
            };

            tracing::warn!(supervisor = name, "{reason}; restarting");
            self.status.send_modify(|status| {
                status.restarts += 1;
                status.reason = reason;
            });

            tokio::select! {
                () = backoff.wait() => {}
                () = stop_requested(&mut stopped) => return self.launcher.records.remove(&name),
            }
        }
    }

    async fn adopt(&self, name: &str, orphan: Option<SupervisorRecord>) -> Option<ManagedProcess> {
        let SupervisorRecord { config, process, network, started_with, .. } = orphan?;
        let process = process?;
        if !self.launcher.records.is_persistent() {
            stop_orphan(name, &process, "this agent runs without --keep").await;
            return None;
        }

        if config != self.config {
            stop_orphan(name, &process, "configuration path changed").await;
            return None;
        }

        if network != self.dedicated_network {
            stop_orphan(name, &process, "network changed").await;
            return None;
        }

        let adopted = ManagedProcess::adopt(&process, self.launcher.drain_timeout + FLUSH_TIMEOUT);
        let log = process.log.display();
        match &adopted {
            Some(_) => tracing::info!(supervisor = name, pid = process.pid, "adopted supervisor"),
            None => tracing::warn!(supervisor = name, "supervisor exited while the agent was down, see {log}"),
        }

        let is_outdated = adopted.is_some() && started_with.is_some_and(|old| Some(old) != self.inputs(name));
        if is_outdated {
            tracing::debug!(supervisor = name, "adopted supervisor has an outdated program or configuration");
        }
        self.status.send_modify(|status| status.is_outdated = is_outdated);
        adopted
    }

    fn program(&self, name: &str) -> PathBuf {
        let program = &self.launcher.program;
        if name == SYSCALL_SUPERVISOR { program.with_file_name("nova-syscall-supervisor") } else { program.clone() }
    }

    /// Returns the program and the configuration text that a new process would start with.
    fn inputs(&self, name: &str) -> Option<(PathBuf, String)> {
        let text = std::fs::read_to_string(&self.config).ok()?;
        Some((self.program(name), text))
    }

    fn spawn(&self, name: &str) -> std::io::Result<ManagedProcess> {
        let SupervisorLauncher { self_exe, namespace, run_dir, records, .. } = &*self.launcher;
        let logs = run_dir.join("supervisors");
        std::fs::create_dir_all(&logs)?;

        let path_arg = |path: &Path| path.display().to_string();
        let command = vec![path_arg(&self.program(name)), "run".into(), "--config".into(), path_arg(&self.config)];
        let namespace = self.dedicated_network.map(DedicatedNetwork::namespace).or_else(|| namespace.clone());
        let is_syscall_supervisor = name == SYSCALL_SUPERVISOR;
        let mut launch = if self.launcher.is_jailed && is_syscall_supervisor {
            Launch::offline_supervisor(command)
        } else {
            Launch::supervisor(command, namespace)
        };

        if self.launcher.is_jailed {
            let mut jail = jail::from_config(&self.config, is_syscall_supervisor)?;
            if let Some(roots) = &self.launcher.system_roots {
                jail.trust(roots);
            }
            launch = launch.in_jail(jail);
        }

        let launch = if records.is_persistent() { launch.detached() } else { launch };
        let log = logs.join(format!("{name}.log"));

        ManagedProcess::start("supervisor", self_exe, &launch, &log, &ProcessMarkers::new(run_dir), |process| {
            records.update(name, |record| {
                record.config.clone_from(&self.config);
                record.network = self.dedicated_network;
                record.process = Some(process);
                record.started_with = self.inputs(name);
            });
        })
    }
}

async fn stop_requested(stopped: &mut watch::Receiver<bool>) {
    let _ = stopped.wait_for(|stopped| *stopped).await;
}

/// Removes an exited supervisor's network. On failure it is cleaned up at the next agent start.
pub(super) async fn remove_network(flows: &FlowManager, dedicated_network: DedicatedNetwork) {
    if let Err(error) = flows.close_network(dedicated_network).await {
        tracing::warn!(%error, "failed to remove network namespace {} of a stopped supervisor", dedicated_network.namespace().display());
    }
}

/// Stops a supervisor started by a previous agent process.
pub(super) async fn stop_orphan(name: &str, process: &ProcessRecord, reason: &str) {
    if let Some(mut child) = ManagedProcess::adopt(process, nova_model::DEFAULT_DRAIN_TIMEOUT + FLUSH_TIMEOUT) {
        tracing::warn!(supervisor = name, pid = process.pid, "stopping supervisor: {reason}");
        child.stop().await;
    }
}
