//! The owner of the endpoint table: takes updates and events one by one, and does what the table says.

use std::collections::HashMap;
use std::sync::Arc;

use nova_proto::ids::PodUid;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{Id, JoinError, JoinSet};

use super::board::{StatusQueue, Status};
use super::delivery;
use super::driver::{EndpointTask, StatusReporter};
use super::lost::PresenceChanges;
use super::order::{EndpointKey, Update};
use super::plane::Services;
use super::state_machine::{StopMode, DesiredState};
use super::table::{Action, AssignmentTable, PodStatus, pod_uid};
use super::why::{Phase, PhaseReason};
use crate::endpoint::refusals::EndpointRejection;
use crate::endpoint::table::EndpointTable;
use crate::endpoint::{Endpoint, EndpointSpec, EndpointStage};

/// Actions of an update that are done before other tasks have their turn.
const ACTION_BATCH_SIZE: usize = 64;
/// Commands that may wait; senders wait beyond it.
const COMMAND_CHANNEL_CAPACITY: usize = 64;

/// The control service, as the rest of the program sees it. Cheap to clone.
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
    /// Makes the service. The second value must be spawned on the control runtime; it runs until every [`Control`] is gone
    /// or [`Control::shutdown`] has ended.
    pub fn new(services: Services) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (commands, queue) = mpsc::channel(COMMAND_CHANNEL_CAPACITY);
        let statuses = Arc::new(StatusQueue::new(services.timing.status_interval));
        let endpoints = Arc::clone(&services.table);
        let control = Self { commands, presence: Arc::default(), statuses: Arc::clone(&statuses), endpoints };
        let service = ControlService {
            services,
            statuses,
            presence: Arc::clone(&control.presence),
            table: AssignmentTable::default(),
            running: HashMap::new(),
            tasks: JoinSet::new(),
            keys: HashMap::new(),
        };
        (control, service.run(queue))
    }

    /// Sets how many instances serve the endpoints, this one included. Each has its part of their caps and rates.
    pub fn set_live_slots(&self, live_slots: u32) {
        self.endpoints.budget().set_live_slots(live_slots);
    }

    /// Tells operators why the source of endpoints cannot be followed; none: it can.
    pub fn set_source_error(&self, error: Option<String>) {
        self.endpoints.rejections().set_source_error(error);
    }

    /// Applies an update; returns when the table holds it, not when the endpoints have followed.
    pub async fn apply(&self, update: Update) {
        let (done, applied) = oneshot::channel();
        if self.commands.send(Command::Apply(update, done)).await.is_ok() {
            let _service_ended = applied.await;
        }
    }

    /// The presence connection of a guest ended. Any thread may call it; it never waits.
    pub fn presence_lost(&self, pod: &PodUid, generation: u64) {
        self.presence.record(EndpointKey { pod: pod.clone(), generation }, false);
    }

    /// A guest that was lost has shown that it is the same boot. Any thread may call it; it never waits.
    pub fn presence_restored(&self, pod: &PodUid, generation: u64) {
        self.presence.record(EndpointKey { pod: pod.clone(), generation }, true);
    }

    /// Drains every endpoint; returns when nothing is held any more.
    pub async fn shutdown(&self) {
        let (done, drained) = oneshot::channel();
        if self.commands.send(Command::Shutdown(done)).await.is_ok() {
            let _service_ended = drained.await;
        }
    }

    /// What waits to be told to novalet.
    #[must_use]
    pub fn statuses(&self) -> &Arc<StatusQueue> {
        &self.statuses
    }
}

struct ControlService {
    services: Services,
    statuses: Arc<StatusQueue>,
    presence: Arc<PresenceChanges>,
    table: AssignmentTable,
    running: HashMap<PodUid, RunningEndpoint>,
    tasks: JoinSet<EndpointKey>,
    /// The endpoint of each task, to know it when the task panics.
    keys: HashMap<Id, EndpointKey>,
}

/// One endpoint, from its start until it is forgotten.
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
        let update = delivery::check_update(update, &self.services.sockets);
        let is_snapshot = matches!(update, Update::Snapshot { .. });
        let rejections = self.services.table.rejections();
        // Refusals of these pods are out of date: what is refused again is noted again.
        match &update {
            Update::Snapshot { .. } => rejections.clear(),
            Update::Upsert(row) => rejections.remove(pod_uid(row)),
            Update::Remove(key) => rejections.remove(key.pod.as_str()),
        }
        let mut actions = self.table.apply(update).into_iter();
        self.execute(actions.by_ref().take(ACTION_BATCH_SIZE).collect());
        // This thread also serves guests and operators: a snapshot of thousands of endpoints must not block it.
        while actions.len() > 0 {
            tokio::task::yield_now().await;
            self.execute(actions.by_ref().take(ACTION_BATCH_SIZE).collect());
        }
        if is_snapshot {
            self.services.table.mark_synced();
            // The sender of a snapshot may know none of the statuses that were told before.
            self.running.values().for_each(|running| running.reporter.resend());
        }
    }

    fn apply_presence_changes(&mut self) {
        for (key, is_present) in self.presence.take() {
            let actions = if is_present { self.table.presence_restored(&key) } else { self.table.presence_lost(&key) };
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
                tracing::error!(endpoint = %key, %error, "the life of an endpoint ended by a fault; its connections are cut");
                if let Some(running) = self.running.get(&key.pod) {
                    running.endpoint.advance(EndpointStage::Closed);
                    running.endpoint.svid.clear();
                    running.reporter.report(
                        Phase::Drained,
                        PhaseReason::Internal,
                        "a fault of the supervisor ended this endpoint",
                    );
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
                    // A life that ended a moment ago hears nothing of it, and whoever asked waits for the end.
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
        endpoints.into_iter().for_each(|endpoint| self.spawn_task(endpoint));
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
        };
        self.services.table.rejections().remove(key.pod.as_str());
        let task = self.tasks.spawn(driver.run());
        self.keys.insert(task.id(), key.clone());
        self.running.insert(key.pod, RunningEndpoint { endpoint, desired, reporter });
    }

    fn update(&mut self, spec: EndpointSpec) {
        let key = EndpointKey::from_spec(&spec);
        let Some(running) = self.running.get(&key.pod) else { return };
        running.endpoint.update(spec);
        let spec = running.endpoint.spec();
        self.modify(&key, |desired| desired.spec = spec);
    }

    fn stop(&mut self, key: &EndpointKey, end: StopMode) {
        self.modify(key, |desired| {
            // A cut is not taken back.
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

    fn report(&self, status: PodStatus) {
        let PodStatus { pod, generation, phase, reason, message } = status;
        if phase != Phase::Drained {
            tracing::warn!(pod, generation, phase = phase.as_str(), reason = reason.as_str(), message, "endpoint refused");
            let (phase_name, reason) = (phase.as_str(), reason.as_str());
            let rejection = EndpointRejection { pod: pod.clone(), generation, phase: phase_name, reason, message: message.clone() };
            self.services.table.rejections().insert(rejection);
        }
        self.statuses.push(Status { pod, generation, phase, reason, message, open_connections: 0 });
    }
}
