//! Plays the supervisors: answers as they do, and goes through what is to be played whenever the agent has come to rest.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use nova_proto::control::supervisor_ack::Kind;
use nova_proto::control::{Applied, EndpointStatus, EndpointUpdate};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::answers;
use super::check::Checker;
use super::options::{ConformOptions, Play};
use super::rules::Verdict;
use super::stream::{Heard, Stream};
use super::view::Expected;

/// Silence after which an agent has nothing more to say.
const QUIET: Duration = Duration::from_millis(500);
/// Longest time that it may take to tell everybody of a change.
const PATIENCE: Duration = Duration::from_secs(10);
/// Updates that wait to be judged.
const HEARD: usize = 1024;

/// A step of what is played.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Connect(u32),
    Lose(u32),
    /// At once, so that the agent may not even notice the loss before.
    Reconnect(u32),
}

/// An answer that is due.
struct Due {
    at: Instant,
    slot: u32,
    status: EndpointStatus,
}

/// The supervisors.
pub(super) struct Player<'a> {
    options: &'a ConformOptions,
    checker: Checker,
    steps: VecDeque<Step>,
    streams: BTreeMap<u32, Stream>,
    heard: (mpsc::Sender<Heard>, mpsc::Receiver<Heard>),
    due: Vec<Due>,
    opened: u64,
    start: Instant,
    /// When something was said last, and when a supervisor came or went last.
    last: (Instant, Instant),
}

impl<'a> Player<'a> {
    pub(super) fn new(options: &'a ConformOptions) -> Self {
        let cooldown = Duration::from_millis(options.cooldown_ms);
        let now = Instant::now();
        Self {
            options,
            checker: Checker::new(Expected { cooldown, dedicated: options.dedicated.clone() }),
            steps: steps(&options.play),
            streams: BTreeMap::new(),
            heard: mpsc::channel(HEARD),
            due: Vec::new(),
            opened: 0,
            start: now,
            last: (now, now),
        }
    }

    /// Plays until the time is over, or there is nothing more to see.
    ///
    /// # Errors
    /// When the agent cannot be reached.
    pub(super) async fn play(mut self) -> anyhow::Result<Vec<Verdict>> {
        let end = self.start + Duration::from_secs(self.options.seconds);
        self.connect(0).await?;
        while Instant::now() < end && !self.has_seen_all() {
            let next = self.due.iter().map(|due| due.at).chain([end, Instant::now() + QUIET]).min().unwrap_or(end);
            tokio::select! {
                // What the agent has said already counts before our own next word.
                biased;
                Some(heard) = self.heard.1.recv() => self.take(heard).await,
                () = sleep_until(next) => {
                    self.say_what_is_due().await;
                    self.go_on().await;
                }
            }
        }
        for slot in std::mem::take(&mut self.streams).into_keys() {
            self.checker.lost(slot, None);
        }
        Ok(self.checker.verdicts())
    }

    fn has_seen_all(&self) -> bool {
        (self.options.fail_fast && self.checker.has_breach()) || (self.steps.is_empty() && self.checker.is_complete())
    }

    async fn connect(&mut self, slot: u32) -> anyhow::Result<()> {
        self.last.1 = Instant::now();
        let stream = Stream::open(self.options, slot, self.opened + 1, self.heard.0.clone()).await?;
        self.opened += 1;
        self.checker.connected(slot);
        self.streams.insert(slot, stream);
        Ok(())
    }

    /// As a supervisor does it: calls again and again, also while the agent is away.
    async fn connect_again(&mut self, slot: u32) {
        if self.connect(slot).await.is_err() {
            self.steps.push_front(Step::Connect(slot));
        }
    }

    fn lose(&mut self, slot: u32, by_agent: Option<String>) {
        if self.streams.remove(&slot).is_some() {
            self.due.retain(|due| due.slot != slot);
            self.last.1 = Instant::now();
            self.checker.lost(slot, by_agent);
        }
    }

    async fn take(&mut self, heard: Heard) {
        let Heard { slot, stream, what } = heard;
        if self.streams.get(&slot).is_none_or(|open| open.number != stream) {
            // Of a stream that we have left.
            return;
        }
        self.last.0 = Instant::now();
        match what {
            Ok(update) => self.answer(slot, &update).await,
            Err(status) => {
                self.lose(slot, Some(format!("slot {slot}: {}: {}", status.code(), status.message())));
                self.steps.push_front(Step::Connect(slot));
            }
        }
    }

    async fn answer(&mut self, slot: u32, update: &EndpointUpdate) {
        let options = self.options;
        let news = self.checker.told(self.start.elapsed(), slot, update);
        let removals = news.removed.iter().map(|key| vec![answers::to_removal(key)]);
        let changes = news.changed.iter().map(|endpoint| answers::to_endpoint(endpoint, &options.play));
        let now = Instant::now();
        for answers in removals.chain(changes) {
            // What was to be said of the pod before is not true any more.
            self.due.retain(|due| {
                due.slot != slot || answers.iter().all(|(_, status)| status.pod_uid != due.status.pod_uid)
            });
            self.due.extend(answers.into_iter().map(|(after, status)| Due { at: now + after, slot, status }));
        }
        if let Some(stream) = self.streams.get(&slot) {
            stream.say(Kind::Applied(Applied { revision: update.revision })).await;
        }
    }

    async fn say_what_is_due(&mut self) {
        let now = Instant::now();
        let (due, later): (Vec<Due>, Vec<Due>) =
            std::mem::take(&mut self.due).into_iter().partition(|due| due.at <= now);
        self.due = later;
        for Due { slot, status, .. } in due {
            self.last.0 = now;
            // Noted first: the agent may act on it before we come to that.
            self.checker.said(slot, &status);
            if let Some(stream) = self.streams.get(&slot) {
                stream.say(Kind::Status(status)).await;
            }
        }
    }

    /// Takes the next step when the agent has nothing more to say about the one before.
    async fn go_on(&mut self) {
        let serves = !self.options.play.iter().any(|play| matches!(play, Play::NoSvid | Play::NeverHealthy));
        let is_quiet = self.due.is_empty() && self.last.0.elapsed() >= QUIET;
        let is_settled = is_quiet && self.checker.is_settled(serves);
        // Without a pod there is nothing to see yet, however long it takes.
        if !is_settled && (self.last.1.elapsed() < PATIENCE || !self.checker.has_pods()) {
            return;
        }
        self.checker.settled();
        match self.steps.pop_front() {
            None => {}
            Some(Step::Connect(slot)) => self.connect_again(slot).await,
            Some(Step::Lose(slot)) => self.lose(slot, None),
            Some(Step::Reconnect(slot)) => {
                self.lose(slot, None);
                self.connect_again(slot).await;
            }
        }
    }
}

fn steps(plays: &[Play]) -> VecDeque<Step> {
    let of = |play: &Play| match play {
        Play::SecondSlot => vec![Step::Connect(1)],
        Play::LostStream => vec![Step::Reconnect(0)],
        Play::Restart => vec![Step::Lose(0), Step::Connect(0)],
        Play::NoSvid | Play::NeverHealthy | Play::NeverDrained => Vec::new(),
    };
    plays.iter().flat_map(of).collect()
}
