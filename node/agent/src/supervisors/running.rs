//! One supervisor: started, watched, started again.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::backoff::Backoff;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::SupervisorRecord;
use crate::children::{ProcessMarkers, ManagedProcess, ProcessRecord, RecordStore};
use crate::launch::{Launch, vacate_uid};
use crate::net::flows::{FlowManager, DedicatedNetwork};

/// Pause before a supervisor that ended is started again. Its twin serves meanwhile, where there is one.
const MIN_RESTART_DELAY: Duration = Duration::from_millis(200);
/// A supervisor that cannot start needs a person; until then it is tried twice a minute.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(30);
/// Time for the connections of a supervisor that an agent before us has started.
const ADOPTED_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// How supervisors are started.
#[derive(Debug)]
pub struct SupervisorLauncher {
    /// Our own program: the launcher.
    pub self_exe: PathBuf,
    /// `nova-supervisor`
    pub program: PathBuf,
    /// The network namespace of those that have no network of their own; none: ours.
    pub namespace: Option<PathBuf>,
    /// Folder of ours, for what they say.
    pub run_dir: PathBuf,
    /// What the next agent must know.
    pub records: RecordStore<SupervisorRecord>,
}

impl SupervisorLauncher {
    /// Ends what a supervisor that has ended left behind under the user that it had to itself: processes with its keys, on its addresses.
    pub(super) async fn kill_leftovers(&self, name: &str, user: Option<u32>) {
        let Some(user) = user else { return };
        if let Err(error) = vacate_uid(&self.self_exe, user).await {
            tracing::warn!(supervisor = name, "{error}");
        }
    }
}

/// What a supervisor does, for the operator.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupervisorStatus {
    /// Its name: `shared-0`, or its workload.
    pub name: String,
    /// The workload that it is dedicated to.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub dedicated: String,
    /// Its process; 0: it waits to be started.
    pub pid: u32,
    /// How often it was started again.
    pub restarts: u64,
    /// Why it does not run, or did not the last time.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// A supervisor that runs as long as this has not been stopped.
#[derive(Debug)]
pub(super) struct ManagedSupervisor {
    stop: watch::Sender<bool>,
    status: watch::Receiver<SupervisorStatus>,
    task: JoinHandle<()>,
    network: Option<(Arc<FlowManager>, DedicatedNetwork)>,
}

impl ManagedSupervisor {
    /// Takes over the process of `left`, if it runs with this configuration in this network of its own, or starts one. A `user` is one that
    /// it has to itself.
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
        let monitor = SupervisorMonitor { launcher: Arc::clone(launcher), config, dedicated_network, user, status };
        Self { stop, status: status_rx, task: tokio::spawn(monitor.run(orphan, stopped)), network }
    }

    pub(super) fn status(&self) -> SupervisorStatus {
        self.status.borrow().clone()
    }

    /// Ends it, and returns when it has ended and nothing is left of its network.
    pub(super) async fn stop(self) {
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
    async fn run(self, orphan: Option<SupervisorRecord>, mut stopped: watch::Receiver<bool>) {
        let name = self.status.borrow().name.clone();
        let mut backoff = Backoff::new(MIN_RESTART_DELAY, MAX_RESTART_DELAY);
        let mut process = self.adopt(&name, orphan).await;
        if process.is_none() {
            self.launcher.kill_leftovers(&name, self.user).await;
        }
        loop {
            let reason = match process.take().map_or_else(|| self.spawn(&name), Ok) {
                Ok(mut child) => {
                    self.status.send_modify(|status| status.pid = child.pid());
                    let exit = tokio::select! {
                        exit_reason = child.wait() => Some(exit_reason),
                        () = stop_requested(&mut stopped) => None,
                    };
                    child.stop().await;
                    self.launcher.kill_leftovers(&name, self.user).await;
                    let Some(exit_reason) = exit else { return self.launcher.records.remove(&name) };
                    exit_reason
                }
                Err(error) => format!("cannot start {}: {error}", self.launcher.program.display()),
            };
            tracing::warn!(supervisor = name, "{reason}; it is started again");
            self.status.send_modify(|status| {
                status.pid = 0;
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
        let SupervisorRecord { config, process, network, .. } = orphan?;
        let process = process?;
        if !self.launcher.records.is_persistent() {
            stop_orphan(name, &process, "this agent keeps nothing, it runs without --keep").await;
            return None;
        }
        if config != self.config {
            stop_orphan(name, &process, "its configuration is another file now").await;
            return None;
        }
        if network != self.dedicated_network {
            stop_orphan(name, &process, "its network is another one now").await;
            return None;
        }
        let adopted = ManagedProcess::adopt(&process, ADOPTED_GRACE_PERIOD);
        match &adopted {
            Some(_) => tracing::info!(supervisor = name, pid = process.pid, "goes on under this agent"),
            None => tracing::warn!(supervisor = name, "ended while no agent was there, see {}", process.log.display()),
        }
        adopted
    }

    fn spawn(&self, name: &str) -> std::io::Result<ManagedProcess> {
        let SupervisorLauncher { self_exe, program, namespace, run_dir, records } = &*self.launcher;
        let logs = run_dir.join("supervisors");
        std::fs::create_dir_all(&logs)?;
        let path_arg = |path: &Path| path.display().to_string();
        let command = vec![path_arg(program), "run".into(), "--config".into(), path_arg(&self.config)];
        let namespace = self.dedicated_network.map(DedicatedNetwork::namespace).or_else(|| namespace.clone());
        let launch = Launch::supervisor(command, namespace);
        let launch = if records.is_persistent() { launch.detached() } else { launch };
        let log = logs.join(format!("{name}.log"));
        ManagedProcess::start("supervisor", self_exe, &launch, &log, &ProcessMarkers::new(run_dir), |process| {
            records.update(name, |record| {
                record.config.clone_from(&self.config);
                record.network = self.dedicated_network;
                record.process = Some(process);
            });
        })
    }
}

async fn stop_requested(stopped: &mut watch::Receiver<bool>) {
    let _ = stopped.wait_for(|stopped| *stopped).await;
}

/// Removes the network of a supervisor that has ended. What cannot be removed now goes when the next agent starts.
pub(super) async fn remove_network(flows: &FlowManager, dedicated_network: DedicatedNetwork) {
    if let Err(error) = flows.close_network(dedicated_network).await {
        tracing::warn!(%error, "{} is left, of a supervisor that has ended", dedicated_network.namespace().display());
    }
}

/// Ends a supervisor that an agent before us has started.
pub(super) async fn stop_orphan(name: &str, process: &ProcessRecord, reason: &str) {
    if let Some(mut child) = ManagedProcess::adopt(process, ADOPTED_GRACE_PERIOD) {
        tracing::warn!(supervisor = name, pid = process.pid, "is ended: {reason}");
        child.stop().await;
    }
}
