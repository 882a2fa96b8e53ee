//! The control service. Owns the endpoint table, applies updates and events one at a time, and executes the resulting
//! actions.

use std::collections::HashMap;
use std::sync::Arc;

use nova_proto::admin::Problem;
use nova_proto::ids::PodUid;
use nova_proto::phase::{Phase, PhaseReason};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{Id, JoinError, JoinSet};

use super::delivery;
use super::driver::{CheckScheduler, EndpointTask, StatusReporter};
use super::plane::Services;
use super::presence::PresenceChanges;
use super::state_machine::{DesiredState, StopMode};
use super::status_queue::{Status, StatusQueue};
use super::table::{Action, AssignmentTable, pod_uid};
use super::update::{EndpointKey, Update};
use crate::endpoint::rejections::EndpointRejection;
use crate::endpoint::table::EndpointTable;
use crate::endpoint::{Endpoint, EndpointSpec, EndpointStage};

/// Number of actions to execute before yielding to other tasks.
const ACTION_BATCH_SIZE: usize = 64;
const COMMAND_CHANNEL_CAPACITY: usize = 64;

/// A handle to the control service. Cheap to clone.
#[derive(Clone)]
pub struct ControlHandle {
    commands: mpsc::Sender<Command>,
    presence: Arc<PresenceChanges>,
    statuses: Arc<StatusQueue>,
    endpoints: Arc<EndpointTable>,
}

enum Command {
    Apply(Update, oneshot::Sender<()>),
    Shutdown(oneshot::Sender<()>),
}

impl ControlHandle {
    /// Creates the service and returns its handle and its future. The future must be spawned on the control runtime,
    /// and runs until every handle is dropped or `shutdown` completes.
    pub fn new(services: Services) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (commands, queue) = mpsc::channel(COMMAND_CHANNEL_CAPACITY);
        let statuses = Arc::new(StatusQueue::new(services.timing.status_interval));

        let endpoints = Arc::clone(&services.table);
        let control = Self { commands, presence: Arc::default(), statuses: Arc::clone(&statuses), endpoints };
        let service = ControlService {
            services,
            statuses,
            presence: Arc::clone(&control.presence),
            checks: Arc::new(CheckScheduler::new()),
            table: AssignmentTable::default(),
            running: HashMap::new(),
            tasks: JoinSet::new(),
            keys: HashMap::new(),
        };
        (control, service.run(queue))
    }

    /// Sets the number of instances, including this one, across which endpoint caps and rates are divided. It is
    /// 0 if the node agent does not count them.
    pub(crate) fn set_live_slots(&self, live_slots: u32) {
        self.endpoints.budget().set_live_slots(live_slots);
    }

    /// Sets or clears the endpoint source error shown on the admin socket.
    pub(crate) fn set_source_error(&self, error: Option<Problem>) {
        self.endpoints.rejections().set_source_error(error);
    }

    pub(crate) fn endpoint_table(&self) -> &EndpointTable {
        &self.endpoints
    }

    /// Applies an update. Returns once the table has it, without waiting for the endpoints to converge.
    pub async fn apply(&self, update: Update) {
        let (done, applied) = oneshot::channel();
        if self.commands.send(Command::Apply(update, done)).await.is_ok() {
            let _service_ended = applied.await;
        }
    }

    /// Reports that a guest's presence connection has closed. Callable from any thread without waiting.
    pub fn presence_lost(&self, pod: &PodUid, generation: u64) {
        self.presence.record(EndpointKey { pod: pod.clone(), generation }, false);
    }

    /// Reports that a lost guest has reconnected with the same boot token. Callable from any thread without waiting.
    pub fn presence_restored(&self, pod: &PodUid, generation: u64) {
        self.presence.record(EndpointKey { pod: pod.clone(), generation }, true);
    }

    /// Drains every endpoint and waits until all resources are released.
    pub async fn shutdown(&self) {
        let (done, drained) = oneshot::channel();
        if self.commands.send(Command::Shutdown(done)).await.is_ok() {
            let _service_ended = drained.await;
        }
    }

    /// Returns the queue of statuses for the node agent.
    pub fn statuses(&self) -> &Arc<StatusQueue> {
        &self.statuses
    }
}

struct ControlService {
    services: Services,
    statuses: Arc<StatusQueue>,
    presence: Arc<PresenceChanges>,
    checks: Arc<CheckScheduler>,
    table: AssignmentTable,
    running: HashMap<PodUid, RunningEndpoint>,
    tasks: JoinSet<EndpointKey>,
    /// Maps task IDs to endpoints, to identify a task that panicked.
    keys: HashMap<Id, EndpointKey>,
}

/// The service's handles to one endpoint task.
struct RunningEndpoint {
    endpoint: Arc<Endpoint>,
    desired: watch::Sender<DesiredState>,
    reporter: Arc<StatusReporter>,
}

impl ControlService {
    async fn run(mut self, mut queue: mpsc::Receiver<Command>) {
        let presence = Arc::clone(&self.presence);
        loop {
            tokio::select! {
                command = queue.recv() => match command {
                    Some(Command::Apply(update, done)) => {
                        self.apply(update).await;
                        let _caller_gone = done.send(());
                    }
                    Some(Command::Shutdown(done)) => {
                        self.drain_all().await;
                        let _caller_gone = done.send(());
                        return;
                    }
                    None => return,
                },
                () = presence.changed() => self.apply_presence_changes(),
                Some(task_exit) = self.tasks.join_next_with_id() => self.task_exit(task_exit),
            }
        }
    }

    async fn apply(&mut self, update: Update) {
        let update = delivery::check_update(update, &self.services.sockets, self.services.addressing);
        let is_snapshot = matches!(update, Update::Snapshot { .. });
        let rejections = self.services.table.rejections();

        // Clear stale rejections for these pods. Any that still apply are recorded again.
        match &update {
            Update::Snapshot { .. } => rejections.clear(),
            Update::Upsert(row) => rejections.remove(pod_uid(row)),
            Update::Remove(key) => rejections.remove(key.pod.as_str()),
        }

        let mut actions = self.table.apply(update).into_iter();
        self.execute(actions.by_ref().take(ACTION_BATCH_SIZE).collect());

        // This thread also serves guests and the admin socket, so a large snapshot must not block it.
        while actions.len() > 0 {
            tokio::task::yield_now().await;
            self.execute(actions.by_ref().take(ACTION_BATCH_SIZE).collect());
        }

        if is_snapshot {
            self.services.table.mark_synced();
            // The sender of a snapshot may have restarted and lost all earlier statuses.
            for running in self.running.values() {
                running.reporter.resend();
            }
        }
    }

    fn apply_presence_changes(&mut self) {
        for (key, is_present) in self.presence.take() {
            let actions = self.table.set_presence(&key, is_present);
            self.execute(actions);
        }
    }

    async fn drain_all(&mut self) {
        let actions = self.table.drain_all();
        self.execute(actions);
        while let Some(task_exit) = self.tasks.join_next_with_id().await {
            self.task_exit(task_exit);
        }
    }

    fn task_exit(&mut self, ended: Result<(Id, EndpointKey), JoinError>) {
        let key = match ended {
            Ok((id, key)) => {
                self.keys.remove(&id);
                key
            }
            Err(error) => {
                let Some(key) = self.keys.remove(&error.id()) else { return };
                tracing::error!(endpoint = %key, %error, "endpoint task failed; aborting its connections");

                if let Some(running) = self.running.get(&key.pod) {
                    running.endpoint.advance(EndpointStage::Closed);
                    running.endpoint.svid.clear();
                    let message = "endpoint terminated by an internal supervisor error";
                    running.reporter.report(Phase::Drained, PhaseReason::Internal, message);
                }

                key
            }
        };

        let actions = self.table.on_task_exit(&key);
        self.execute(actions);
    }

    fn execute(&mut self, actions: Vec<Action>) {
        let mut starts = Vec::new();
        for action in actions {
            if let Action::Start(spec) = action {
                starts.push(spec);
                continue;
            }

            self.start(std::mem::take(&mut starts));
            match action {
                Action::Start(_) => {}
                Action::Update(spec) => self.update(spec),
                Action::Drain(key, reason) => self.stop(&key, StopMode::Drain(reason)),
                Action::Close(key, reason) => {
                    self.stop(&key, StopMode::Abort(reason));
                    // A task that has just exited misses the abort, but the source still waits for DRAINED.
                    if let Some(running) = self.get_running(&key) {
                        running.reporter.resend_if_drained();
                    }
                }
                Action::Suspend(key) => self.modify(&key, |desired| desired.suspended = true),
                Action::Resume(key) => self.modify(&key, |desired| desired.suspended = false),
                Action::Resend(key) => {
                    if let Some(running) = self.running.get(&key.pod) {
                        running.reporter.resend();
                    }
                }
                Action::Forget(pod) => {
                    self.services.table.remove(&pod);
                    self.running.remove(&pod);
                }
                Action::Report(status) => self.report(status),
            }
        }

        self.start(starts);
    }

    fn start(&mut self, specs: Vec<EndpointSpec>) {
        let budget = self.services.table.budget();
        let endpoints: Vec<_> = specs.into_iter().map(|spec| Endpoint::with_budget(budget, spec)).collect();
        if !endpoints.is_empty() {
            self.services.table.insert_all(&endpoints);
        }
        for endpoint in endpoints {
            self.spawn_task(endpoint);
        }
    }

    fn spawn_task(&mut self, endpoint: Arc<Endpoint>) {
        let spec = endpoint.spec();
        let key = EndpointKey::from_spec(&spec);
        let reporter = Arc::new(StatusReporter::new(Arc::clone(&endpoint), Arc::clone(&self.statuses)));

        let desired = DesiredState { spec, stop: None, suspended: false };
        let (desired, receiver) = watch::channel(desired);
        let driver = EndpointTask {
            endpoint: Arc::clone(&endpoint),
            services: self.services.clone(),
            desired: receiver,
            reporter: Arc::clone(&reporter),
            presence: Arc::clone(&self.presence),
            checks: Arc::clone(&self.checks),
        };

        self.services.table.rejections().remove(key.pod.as_str());
        let task = self.tasks.spawn(driver.run());
        self.keys.insert(task.id(), key.clone());
        self.running.insert(key.pod, RunningEndpoint { endpoint, desired, reporter });
    }

    fn update(&mut self, spec: EndpointSpec) {
        let key = EndpointKey::from_spec(&spec);
        let Some(running) = self.running.get(&key.pod) else { return };

        let loses_credential = !running.endpoint.spec().credentials.is_subset(&spec.credentials);
        running.endpoint.update(spec);
        if loses_credential {
            self.services.policy.reauthorize();
        }

        let spec = running.endpoint.spec();
        self.modify(&key, |desired| desired.spec = spec);
    }

    fn stop(&mut self, key: &EndpointKey, end: StopMode) {
        self.modify(key, |desired| {
            // An abort is never downgraded to a drain.
            if !matches!(desired.stop, Some(StopMode::Abort(_))) {
                desired.stop = Some(end);
            }
        });
    }

    fn modify(&mut self, key: &EndpointKey, change: impl FnOnce(&mut DesiredState)) {
        if let Some(running) = self.get_running(key) {
            running.desired.send_modify(change);
        }
    }

    fn get_running(&self, key: &EndpointKey) -> Option<&RunningEndpoint> {
        self.running.get(&key.pod).filter(|running| running.reporter.key() == key)
    }

    fn report(&self, status: Status) {
        if status.phase != Phase::Drained {
            let Status { pod, generation, phase, reason, message, .. } = status.clone();
            tracing::warn!(
                pod,
                generation,
                phase = phase.as_str(),
                reason = reason.as_str(),
                message,
                "endpoint rejected"
            );
            self.services.table.rejections().insert(EndpointRejection { pod, generation, phase, reason, message });
        }
        self.statuses.push(status);
    }
}
