//! The supervisors that this agent runs itself, where it is asked to: those that workloads share, and one for each workload that is
//! dedicated. One that ends is started again, after longer and longer pauses.
//!
//! ```text
//! --supervisor a.toml --supervisor b.toml    both slots of the shared one, from the agent's start to its end
//! --dedicated-config template.toml           before the first dedicated pod of a workload starts, until its last one is gone:
//!     <dir>/<workload>/supervisor.toml           what the template says, and what is this instance's own
//!     <dir>/<workload>/agent.sock                where it gets endpoints, SVIDs and credentials, see `dedicated`
//!     <dir>/<workload>/own/                      its store, its log, its operator's socket; nobody else may enter
//!     /run/netns/nova-<address>                  its network, where workloads are behind Open vSwitch, see `flows`
//! ```

mod config;
mod handover;
mod options;
mod own;
mod running;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nova_proto::ids::WorkloadId;
use serde::{Deserialize, Serialize};

pub use options::SupervisorOptions;
pub use own::Own;
pub use running::{Start, SupervisorStatus};

use crate::children::Process;
use crate::dedicated::Instance;
use crate::net::flows::OwnNetwork;
use running::Running;

/// What the next agent must know of a supervisor.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SupervisorRecord {
    /// Its configuration.
    pub config: PathBuf,
    /// Its process.
    pub process: Option<Process>,
    /// Which of the dedicated ones it is: its ports and its network follow from that.
    pub number: Option<u32>,
    /// The user that it has to itself. The next agent may count from another one.
    pub user: Option<u32>,
    /// The network that it has to itself.
    pub network: Option<OwnNetwork>,
}

/// The ports between a supervisor and its guests, which nobody else uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    /// What guests dial.
    pub host: u32,
    /// What their relay listens on.
    pub guest: u32,
}

/// All of them.
#[derive(Debug)]
pub struct Supervisors {
    start: Arc<Start>,
    configs: Vec<PathBuf>,
    shared: Mutex<Vec<Running>>,
    own: Option<Own>,
    /// Those that an agent before us has left running, until somebody needs them.
    left: Mutex<BTreeMap<String, SupervisorRecord>>,
}

impl Supervisors {
    /// None runs yet, but for those that an agent before us has `left`.
    #[must_use]
    pub fn new(
        start: Start,
        configs: Vec<PathBuf>,
        own: Option<Own>,
        left: BTreeMap<String, SupervisorRecord>,
    ) -> Self {
        if let Some(own) = &own {
            own.remember(&left);
        }
        Self { start: Arc::new(start), configs, shared: Mutex::default(), own, left: Mutex::new(left) }
    }

    /// Starts those that workloads share, or takes them over.
    pub(crate) fn start_shared(&self) {
        let names = (0..).map(|slot| format!("shared-{slot}"));
        let running = self.configs.iter().zip(names).map(|(config, name)| {
            let left = self.take_left(&name);
            Running::new(&self.start, name, String::new(), config.clone(), None, None, left)
        });
        let running: Vec<Running> = running.collect();
        lock(&self.shared).extend(running);
    }

    /// Whether we start one for each dedicated workload that has none from somebody else.
    #[must_use]
    pub fn are_started_for_workloads(&self) -> bool {
        self.own.is_some()
    }

    /// The supervisor that a dedicated workload has from us; none: no pod needs it yet, or somebody else starts it.
    #[must_use]
    pub fn of(&self, workload: &WorkloadId) -> Option<(Instance, Ports)> {
        self.own.as_ref()?.known(workload)
    }

    /// The network that the supervisor of a workload has to itself; none: it is where the shared one is.
    pub(crate) fn network_of(&self, workload: &WorkloadId) -> Option<OwnNetwork> {
        self.own.as_ref()?.network_of(workload)
    }

    /// The same of a pod that was settled.
    pub(crate) fn network_of_pod(&self, pod_uid: &str) -> Option<OwnNetwork> {
        let own = self.own.as_ref()?;
        own.network_of(&own.needed_by(pod_uid)?)
    }

    /// Sees to it that the supervisor of `workload` runs if we start it, because `pod_uid` is about to, and that those run no more which no
    /// pod needs since.
    ///
    /// # Errors
    /// Why it cannot be started, and what to do.
    pub(crate) async fn settle(&self, pod_uid: &str, workload: Option<&WorkloadId>) -> Result<(), String> {
        let Some(own) = &self.own else { return Ok(()) };
        let Some(workload) = workload else {
            let _many_may_stop_at_a_time = own.turn.read().await;
            own.change_needs(pod_uid, None).await;
            return Ok(());
        };
        // One that starts may get the folder or the user of one that stops.
        let _alone = own.turn.write().await;
        own.change_needs(pod_uid, Some(workload)).await;
        own.need(workload, &self.start, || self.take_left(workload.as_str())).await
    }

    /// Ends what a former agent has left and nobody needs any more. One whose workload has pods serves them, also while it cannot be taken
    /// over yet.
    pub(crate) async fn end_left(&self) {
        if lock(&self.left).is_empty() {
            return;
        }
        // Whoever starts now may get the folder or the user of one of them.
        let _many_may_stop_at_a_time = match &self.own {
            Some(own) => Some(own.turn.read().await),
            None => None,
        };
        for (name, record) in self.take_unneeded() {
            if let Some(process) = &record.process {
                running::end(&name, process, "no workload needs it").await;
            }
            self.start.records.forget(&name);
            if let Some(own) = &self.own {
                own.give_back(&name, &record, &self.start).await;
            }
        }
    }

    /// Ends all of them.
    pub(crate) async fn stop(&self) {
        let shared = std::mem::take(&mut *lock(&self.shared));
        let own = self.own.as_ref().map(Own::take_all).unwrap_or_default();
        let stops = shared.into_iter().chain(own).map(Running::stop);
        futures_util::future::join_all(stops).await;
    }

    /// What they do.
    #[must_use]
    pub fn status(&self) -> Vec<SupervisorStatus> {
        let mut all: Vec<SupervisorStatus> = lock(&self.shared).iter().map(Running::status).collect();
        all.extend(self.own.iter().flat_map(Own::status));
        all
    }

    fn take_unneeded(&self) -> BTreeMap<String, SupervisorRecord> {
        let mut left = lock(&self.left);
        let is_needed = |name: &str| self.own.as_ref().is_some_and(|own| own.is_needed(name));
        let (needed, over) = std::mem::take(&mut *left).into_iter().partition(|(name, _)| is_needed(name));
        *left = needed;
        over
    }

    /// The processes that a former agent has left, as far as it is written down.
    pub(crate) fn left_processes(&self) -> Vec<Process> {
        lock(&self.left).values().filter_map(|record| record.process.clone()).collect()
    }

    fn take_left(&self, name: &str) -> Option<SupervisorRecord> {
        lock(&self.left).remove(name)
    }
}

/// The addresses of networks whose supervisors may go on, where dedicated ones have addresses from `first` on.
pub(crate) fn networks(
    left: &BTreeMap<String, SupervisorRecord>,
    first: Option<Ipv4Addr>,
) -> impl Iterator<Item = IpAddr> {
    left.values().filter_map(move |record| {
        let own = OwnNetwork::of(first?, record.number?);
        (record.network == Some(own)).then_some(own.0.into())
    })
}

/// Every change under these locks is complete before anything can panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
