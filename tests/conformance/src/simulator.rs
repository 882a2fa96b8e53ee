//! Simulates supervisors: responds to the agent's updates and runs the next scenario step whenever the agent is idle.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use nova_proto::control::supervisor_ack::Kind;
use nova_proto::control::{Applied, EndpointStatus, EndpointUpdate};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::check::Checker;
use crate::responses;
use crate::stream::{StreamEvent, SyncStream};
use crate::view::Expectations;
use crate::{ConformOptions, Scenario};

/// Time without messages after which the agent is considered idle.
const IDLE_THRESHOLD: Duration = Duration::from_millis(500);
/// Maximum time for the agent to propagate a change to all supervisors.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Capacity of the queue of updates awaiting evaluation.
const EVENT_QUEUE_CAPACITY: usize = 1024;

/// One step of a scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Connect(u32),
    Disconnect(u32),
    /// Disconnects and reconnects immediately, possibly before the agent notices.
    Reconnect(u32),
}

/// A status scheduled to be sent.
struct ScheduledStatus {
    at: Instant,
    slot: u32,
    status: EndpointStatus,
}

/// The simulated supervisors.
pub(crate) struct Simulator<'a> {
    options: &'a ConformOptions,
    checker: Checker,
    steps: VecDeque<Step>,
    streams: BTreeMap<u32, SyncStream>,
    events_tx: mpsc::Sender<StreamEvent>,
    events_rx: mpsc::Receiver<StreamEvent>,
    scheduled: Vec<ScheduledStatus>,
    opened: u64,
    start: Instant,
    last_message: Instant,
    /// Time of the last connect or disconnect.
    last_step: Instant,
    has_prompted: bool,
}

impl<'a> Simulator<'a> {
    pub(crate) fn new(options: &'a ConformOptions) -> Self {
        let cooldown = Duration::from_millis(options.cooldown_ms);
        let now = Instant::now();
        let (events_tx, events_rx) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        Self {
            options,
            checker: Checker::new(Expectations { cooldown, dedicated: options.dedicated.clone() }),
            steps: scenario_steps(&options.scenario),
            streams: BTreeMap::new(),
            events_tx,
            events_rx,
            scheduled: Vec::new(),
            opened: 0,
            start: now,
            last_message: now,
            last_step: now,
            has_prompted: false,
        }
    }

    /// Runs until the time limit, or until the result is known. Fails if the first connection cannot be made.
    pub(crate) async fn run(mut self) -> anyhow::Result<Checker> {
        let deadline = self.start + Duration::from_secs(self.options.seconds);
        self.connect(0).await?;
        eprintln!("connected; place a pod, and leave it unchanged while the scenarios run");

        while Instant::now() < deadline && !self.is_finished() {
            let idle_at = deadline.min(Instant::now() + IDLE_THRESHOLD);
            let next = self.scheduled.iter().map(|entry| entry.at).fold(idle_at, Instant::min);
            tokio::select! {
                // Process updates that have already arrived before sending the next status.
                biased;
                Some(event) = self.events_rx.recv() => self.handle_event(event).await,
                () = sleep_until(next) => {
                    self.send_due_statuses().await;
                    self.advance().await;
                }
            }
        }

        for slot in std::mem::take(&mut self.streams).into_keys() {
            self.checker.on_disconnect(slot, None);
        }

        Ok(self.checker)
    }

    fn is_finished(&self) -> bool {
        (self.options.fail_fast && self.checker.results.has_violation())
            || (self.steps.is_empty() && self.checker.results.is_complete())
    }

    async fn connect(&mut self, slot: u32) -> anyhow::Result<()> {
        self.last_step = Instant::now();
        let stream = SyncStream::open(self.options, slot, self.opened + 1, self.events_tx.clone()).await?;
        self.opened += 1;
        self.checker.on_connect(slot);
        self.streams.insert(slot, stream);
        Ok(())
    }

    /// Connects, queueing a retry on failure as a real supervisor would.
    async fn connect_or_retry(&mut self, slot: u32) {
        if self.connect(slot).await.is_err() {
            self.steps.push_front(Step::Connect(slot));
        }
    }

    fn disconnect(&mut self, slot: u32, by_agent: Option<String>) {
        if self.streams.remove(&slot).is_some() {
            self.scheduled.retain(|entry| entry.slot != slot);
            self.last_step = Instant::now();
            self.checker.on_disconnect(slot, by_agent);
        }
    }

    async fn handle_event(&mut self, event: StreamEvent) {
        let StreamEvent { slot, stream, result } = event;
        if self.streams.get(&slot).is_none_or(|open| open.number != stream) {
            // The event belongs to a stream that has since been closed.
            return;
        }

        self.last_message = Instant::now();
        match result {
            Ok(update) => self.respond(slot, &update).await,
            Err(status) => {
                self.disconnect(slot, Some(format!("slot {slot}: {}: {}", status.code(), status.message())));
                self.steps.push_front(Step::Connect(slot));
            }
        }
    }

    async fn respond(&mut self, slot: u32, update: &EndpointUpdate) {
        let options = self.options;
        let delta = self.checker.on_update(self.start.elapsed(), slot, update);
        let removals = delta.removed.iter().map(|key| vec![responses::for_removal(key)]);
        let changes = delta.changed.iter().map(|endpoint| responses::for_endpoint(endpoint, &options.scenario));

        let now = Instant::now();
        for statuses in removals.chain(changes) {
            // The new statuses supersede any still scheduled for this pod.
            self.scheduled.retain(|entry| {
                entry.slot != slot || statuses.iter().all(|(_, status)| status.pod_uid != entry.status.pod_uid)
            });
            for (delay, status) in statuses {
                self.scheduled.push(ScheduledStatus { at: now + delay, slot, status });
            }
        }

        if let Some(stream) = self.streams.get(&slot) {
            stream.send(Kind::Applied(Applied { revision: update.revision })).await;
        }
    }

    async fn send_due_statuses(&mut self) {
        let now = Instant::now();
        let due: Vec<_> = self.scheduled.extract_if(.., |entry| entry.at <= now).collect();
        for ScheduledStatus { slot, status, .. } in due {
            self.last_message = now;
            // Record before sending, since the agent may react immediately.
            self.checker.on_status(slot, &status);
            if let Some(stream) = self.streams.get(&slot) {
                stream.send(Kind::Status(status)).await;
            }
        }
    }

    /// Runs the next step once the agent has settled after the previous one.
    async fn advance(&mut self) {
        let require_ready =
            !self.options.scenario.iter().any(|scenario| matches!(scenario, Scenario::NoSvid | Scenario::NeverHealthy));
        let is_idle = self.scheduled.is_empty() && self.last_message.elapsed() >= IDLE_THRESHOLD;
        let is_settled = is_idle && self.checker.is_settled(require_ready);

        // Never time out while there are no pods, since there is nothing to observe yet.
        if !is_settled && (self.last_step.elapsed() < SETTLE_TIMEOUT || !self.checker.has_pods()) {
            return;
        }

        self.checker.check_live_slots();
        match self.steps.pop_front() {
            None => self.prompt_for_changes(),
            Some(Step::Connect(slot)) => self.connect_or_retry(slot).await,
            Some(Step::Disconnect(slot)) => self.disconnect(slot, None),
            Some(Step::Reconnect(slot)) => {
                self.disconnect(slot, None);
                self.connect_or_retry(slot).await;
            }
        }
    }

    /// Tells the user, once, that a change to a pod can no longer be mistaken for the effect of a reconnect.
    fn prompt_for_changes(&mut self) {
        if !self.has_prompted {
            self.has_prompted = true;
            eprintln!("now restart a pod, and then replace it with another at the same address");
        }
    }
}

fn scenario_steps(scenarios: &[Scenario]) -> VecDeque<Step> {
    let mut steps = VecDeque::new();
    for scenario in scenarios {
        match scenario {
            Scenario::SecondSlot => steps.push_back(Step::Connect(1)),
            Scenario::LostStream => steps.push_back(Step::Reconnect(0)),
            Scenario::Restart => steps.extend([Step::Disconnect(0), Step::Connect(0)]),
            Scenario::NoSvid | Scenario::NeverHealthy | Scenario::NeverDrained => {}
        }
    }
    steps
}
