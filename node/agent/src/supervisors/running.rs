//! One supervisor: started, watched, started again.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::backoff::Backoff;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::SupervisorRecord;
use crate::children::{Marks, Owned, Process, Records};
use crate::launch::{Launch, leave_nobody};
use crate::net::flows::{Flows, OwnNetwork};

/// Pause before a supervisor that ended is started again. Its twin serves meanwhile, where there is one.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
/// A supervisor that cannot start needs a person; until then it is tried twice a minute.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// Time for the connections of a supervisor that an agent before us has started.
const PATIENCE: Duration = Duration::from_secs(10);

/// How supervisors are started.
#[derive(Debug)]
pub struct Start {
    /// Our own program: the launcher.
    pub self_exe: PathBuf,
    /// `nova-supervisor`
    pub program: PathBuf,
    /// The network namespace of those that have no network of their own; none: ours.
    pub namespace: Option<PathBuf>,
    /// Folder of ours, for what they say.
    pub run_dir: PathBuf,
    /// What the next agent must know.
    pub records: Records<SupervisorRecord>,
}

impl Start {
    /// Ends what a supervisor that has ended left behind under the user that it had to itself: processes with its keys, on its addresses.
    pub(super) async fn leave_nobody(&self, name: &str, user: Option<u32>) {
        let Some(user) = user else { return };
        if let Err(why) = leave_nobody(&self.self_exe, user).await {
            tracing::warn!(supervisor = name, "{why}");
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
pub(super) struct Running {
    stop: watch::Sender<bool>,
    status: watch::Receiver<SupervisorStatus>,
    task: JoinHandle<()>,
    network: Option<(Arc<Flows>, OwnNetwork)>,
}

impl Running {
    /// Takes over the process of `left`, if it runs with this configuration in this network of its own, or starts one. A `user` is one that
    /// it has to itself.
    pub(super) fn new(
        start: &Arc<Start>,
        name: String,
        dedicated: String,
        config: PathBuf,
        network: Option<(Arc<Flows>, OwnNetwork)>,
        user: Option<u32>,
        left: Option<SupervisorRecord>,
    ) -> Self {
        let (stop, stopped) = watch::channel(false);
        let (status, seen) = watch::channel(SupervisorStatus { name, dedicated, ..SupervisorStatus::default() });
        let own = network.as_ref().map(|(_, own)| *own);
        let keeper = Keeper { start: Arc::clone(start), config, own, user, status };
        Self { stop, status: seen, task: tokio::spawn(keeper.run(left, stopped)), network }
    }

    pub(super) fn status(&self) -> SupervisorStatus {
        self.status.borrow().clone()
    }

    /// Ends it, and returns when it has ended and nothing is left of its network.
    pub(super) async fn stop(self) {
        self.stop.send_replace(true);
        let _ = self.task.await;
        if let Some((flows, own)) = self.network {
            close(&flows, own).await;
        }
    }
}

struct Keeper {
    start: Arc<Start>,
    config: PathBuf,
    own: Option<OwnNetwork>,
    user: Option<u32>,
    status: watch::Sender<SupervisorStatus>,
}

impl Keeper {
    async fn run(self, left: Option<SupervisorRecord>, mut stopped: watch::Receiver<bool>) {
        let name = self.status.borrow().name.clone();
        let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        let mut process = self.take_over(&name, left).await;
        if process.is_none() {
            self.start.leave_nobody(&name, self.user).await;
        }
        loop {
            let reason = match process.take().map_or_else(|| self.begin(&name), Ok) {
                Ok(mut running) => {
                    self.status.send_modify(|status| status.pid = running.pid());
                    let ended = tokio::select! {
                        how = running.wait() => Some(how),
                        () = told_to_stop(&mut stopped) => None,
                    };
                    running.stop().await;
                    self.start.leave_nobody(&name, self.user).await;
                    let Some(how) = ended else { return self.start.records.forget(&name) };
                    how
                }
                Err(error) => format!("cannot start {}: {error}", self.start.program.display()),
            };
            tracing::warn!(supervisor = name, "{reason}; it is started again");
            self.status.send_modify(|status| {
                status.pid = 0;
                status.restarts += 1;
                status.reason = reason;
            });
            tokio::select! {
                () = backoff.pause() => {}
                () = told_to_stop(&mut stopped) => return self.start.records.forget(&name),
            }
        }
    }

    async fn take_over(&self, name: &str, left: Option<SupervisorRecord>) -> Option<Owned> {
        let SupervisorRecord { config, process, network, .. } = left?;
        let process = process?;
        if !self.start.records.are_kept() {
            end(name, &process, "this agent keeps nothing, it runs without --keep").await;
            return None;
        }
        if config != self.config {
            end(name, &process, "its configuration is another file now").await;
            return None;
        }
        if network != self.own {
            end(name, &process, "its network is another one now").await;
            return None;
        }
        let adopted = Owned::adopt(&process, PATIENCE);
        match &adopted {
            Some(_) => tracing::info!(supervisor = name, pid = process.pid, "goes on under this agent"),
            None => tracing::warn!(supervisor = name, "ended while no agent was there, see {}", process.log.display()),
        }
        adopted
    }

    fn begin(&self, name: &str) -> std::io::Result<Owned> {
        let Start { self_exe, program, namespace, run_dir, records } = &*self.start;
        let logs = run_dir.join("supervisors");
        std::fs::create_dir_all(&logs)?;
        let text = |path: &Path| path.display().to_string();
        let command = vec![text(program), "run".into(), "--config".into(), text(&self.config)];
        let namespace = self.own.map(OwnNetwork::namespace).or_else(|| namespace.clone());
        let launch = Launch::supervisor(command, namespace);
        let launch = if records.are_kept() { launch.outliving_us() } else { launch };
        let log = logs.join(format!("{name}.log"));
        Owned::start("supervisor", self_exe, &launch, &log, &Marks::new(run_dir), |process| {
            records.change(name, |record| {
                record.config.clone_from(&self.config);
                record.network = self.own;
                record.process = Some(process);
            });
        })
    }
}

async fn told_to_stop(stopped: &mut watch::Receiver<bool>) {
    let _ = stopped.wait_for(|stopped| *stopped).await;
}

/// Removes the network of a supervisor that has ended. What cannot be removed now goes when the next agent starts.
pub(super) async fn close(flows: &Flows, own: OwnNetwork) {
    if let Err(error) = flows.close_network(own).await {
        tracing::warn!(%error, "{} is left, of a supervisor that has ended", own.namespace().display());
    }
}

/// Ends a supervisor that an agent before us has started.
pub(super) async fn end(name: &str, process: &Process, why: &str) {
    if let Some(mut running) = Owned::adopt(process, PATIENCE) {
        tracing::warn!(supervisor = name, pid = process.pid, "is ended: {why}");
        running.stop().await;
    }
}
