//! What is written of one guest. The same thing again within a minute is counted instead, and the lines of an hour have a budget: a guest
//! that calls a million times a second fills no disk, and the sums stay right. Denials have a budget of their own, so that allowed calls
//! cannot crowd them out.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use nova_daemon::audit::{Lines, Log};
use nova_daemon::bucket::Bucket;
use nova_proto::syscalls::Call;
use serde::Serialize;

use crate::endpoints::{App, Endpoint};
use crate::event::{self, Event, Ruling, Verdict};
use crate::judge::{reason, refusal};

/// The same thing is written once in this time, with how often it happened.
const AGAIN_AFTER: Duration = Duration::from_secs(60);
/// Different things of one guest that are remembered. One more drives out the one that was seen last longest ago.
const REMEMBERED: usize = 128;
/// Minimum time between two summaries of events beyond a budget. This bounds their size, so they are not charged to the budget.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(10);
/// What a budget is for; all of it can be used at once.
const HOUR: Duration = Duration::from_hours(1);

/// Ids of lines begin with the moment at which the process started, so that none comes twice.
static START: LazyLock<u128> =
    LazyLock::new(|| SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis());
static NEXT: AtomicU64 = AtomicU64::new(1);
/// Starts are told apart by a hash. No guest knows its keys, so none can hide one start behind another.
static KEYS: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// What makes two events the same.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Subject {
    /// Kind of the event.
    pub(crate) kind: &'static str,
    /// Architecture and number of the call.
    pub(crate) call: (u32, u32),
    /// Registers that say what it is about.
    pub(crate) registers: Vec<u64>,
    /// Path and hash of the program that it would start.
    pub(crate) program: Option<(Vec<u8>, Option<[u8; 32]>)>,
    /// Hash of all that is told of that start, with its arguments.
    pub(crate) start: Option<u64>,
    /// What became of it.
    pub(crate) ruling: Ruling,
}

impl Subject {
    /// Something that is about no call.
    pub(crate) fn new(kind: &'static str, ruling: Ruling) -> Self {
        Self { kind, call: (0, 0), registers: Vec::new(), program: None, start: None, ruling }
    }

    /// A call that was decided.
    pub(crate) fn of(call: &Call, ruling: Ruling) -> Self {
        let program = call.start.as_ref().and_then(|start| start.files.first());
        Self {
            kind: "syscall",
            call: (call.arch, call.number),
            registers: event::telling(call),
            program: program.map(|file| (file.path.clone(), file.sha256)),
            start: call.start.as_ref().map(|start| KEYS.hash_one(start)),
            ruling,
        }
    }
}

/// Something that happened, once or more often.
pub(crate) struct Seen {
    /// What the log says of it.
    pub(crate) event: Event,
    /// Its last line; empty: none was written.
    pub(crate) id: String,
    /// How often.
    pub(crate) count: u64,
    /// When it happened last.
    pub(crate) last: SystemTime,
    /// How often since its last line.
    unwritten: u64,
    written: Option<Instant>,
}

/// The log, as one guest fills it.
pub(crate) struct Journal {
    node: String,
    endpoint: Endpoint,
    log: Log,
    bytes_per_second: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    lines: Lines,
    seen: HashMap<Subject, Seen>,
    /// Refusals that were driven out of `seen`, summed up whatever their arguments were.
    refused: HashMap<Subject, Seen>,
    budgets: Budgets,
}

#[derive(Default)]
struct Budgets {
    allowed: Budget,
    denied: Budget,
}

/// The log space of one class of events.
struct Budget {
    bytes: Bucket,
    /// Events without a line since the last summary.
    left_out: u64,
    summarized: Option<Instant>,
}

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    id: &'a str,
    node: &'a str,
    #[serde(flatten)]
    app: &'a App,
    pod_uid: &'a str,
    generation: u64,
    #[serde(flatten)]
    event: &'a Event,
    count: u64,
}

impl Journal {
    /// For the lines of this endpoint, whose allowed and denied calls may each take so many bytes an hour.
    pub(crate) fn new(log: &Log, node: &str, endpoint: &Endpoint, bytes_per_hour: u64) -> Self {
        Self {
            node: node.to_owned(),
            endpoint: endpoint.clone(),
            log: log.clone(),
            bytes_per_second: bytes_per_hour / HOUR.as_secs(),
            state: Mutex::default(),
        }
    }

    /// Notes that something happened `count` times. It is on its way into the file when this returns, or counted.
    pub(crate) fn note(&self, subject: Subject, count: u64, event: impl FnOnce(Event) -> Event) {
        let mut state = self.lock();
        if !state.seen.contains_key(&subject) && state.seen.len() >= REMEMBERED {
            self.forget_one(&mut state);
        }
        let State { lines, seen, budgets, .. } = &mut *state;
        let (kind, ruling) = (subject.kind, subject.ruling.clone());
        let entry = seen.entry(subject).or_insert_with(|| Seen::new(event(Event::new(kind, &ruling))));
        entry.count = entry.count.saturating_add(count);
        entry.unwritten = entry.unwritten.saturating_add(count);
        entry.last = SystemTime::now();
        if entry.is_due() {
            self.write(lines, entry, budgets);
        }
    }

    /// Writes what was only counted for long enough. Called every second.
    pub(crate) fn tick(&self) {
        self.catch_up(Seen::is_due, false);
    }

    /// Writes all that was only counted, and in any case how much had no room.
    pub(crate) fn finish(&self) {
        self.catch_up(|_| true, true);
    }

    /// What `what` makes of all that is remembered.
    pub(crate) fn seen<T>(&self, what: impl Fn(&Seen) -> Option<T>) -> Vec<T> {
        let state = self.lock();
        state.seen.values().chain(state.refused.values()).filter_map(what).collect()
    }

    fn catch_up(&self, is_due: impl Fn(&Seen) -> bool, is_last: bool) {
        let mut state = self.lock();
        let State { lines, seen, budgets, .. } = &mut *state;
        for entry in seen.values_mut().filter(|entry| entry.unwritten > 0 && is_due(entry)) {
            self.write(lines, entry, budgets);
        }
        for (verdict, budget) in [(Verdict::Allow, &mut budgets.allowed), (Verdict::Deny, &mut budgets.denied)] {
            if budget.left_out > 0 && (is_last || budget.summarized.is_none_or(|at| at.elapsed() >= SUMMARY_INTERVAL)) {
                let mut summary = Seen::new(Event::new("left_out", &Ruling { verdict, ..refusal(reason::LOG_BUDGET) }));
                summary.unwritten = std::mem::take(&mut budget.left_out);
                budget.summarized = Some(Instant::now());
                self.append(lines, &mut summary);
            }
        }
        self.log.tick(lines);
    }

    fn forget_one(&self, state: &mut State) {
        let Some((subject, mut seen)) = take_oldest(&mut state.seen) else { return };
        if seen.unwritten > 0 {
            self.write(&mut state.lines, &mut seen, &mut state.budgets);
        }
        if subject.ruling.verdict == Verdict::Deny {
            state.sum_up(Subject { start: None, ..subject }, seen);
        }
    }

    /// Writes a line with how often it happened, or counts that as left out.
    fn write(&self, lines: &mut Lines, seen: &mut Seen, budgets: &mut Budgets) {
        let is_denial = seen.event.verdict == Verdict::Deny.as_str();
        let budget = if is_denial { &mut budgets.denied } else { &mut budgets.allowed };
        if budget.bytes.used() < HOUR {
            let written = self.append(lines, seen);
            // Only counted: nobody waits for it.
            let _ = budget.bytes.take(written as u64, self.bytes_per_second);
        } else {
            seen.written = Some(Instant::now());
            budget.left_out = budget.left_out.saturating_add(std::mem::take(&mut seen.unwritten));
        }
    }

    /// Returns the length of the line in bytes.
    fn append(&self, lines: &mut Lines, seen: &mut Seen) -> usize {
        let count = std::mem::take(&mut seen.unwritten);
        seen.written = Some(Instant::now());
        seen.id = format!("{:x}-{:x}", *START, NEXT.fetch_add(1, Ordering::Relaxed));
        let line = Line {
            time: humantime::format_rfc3339_micros(SystemTime::now()).to_string(),
            id: &seen.id,
            node: &self.node,
            app: &self.endpoint.app,
            pod_uid: self.endpoint.pod_uid.as_str(),
            generation: self.endpoint.generation,
            event: &seen.event,
            count,
        };
        self.log.append(lines, true, |to| {
            serde_json::to_writer(&mut *to, &line)?;
            to.push(b'\n');
            serde_json::Result::Ok(())
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic leaves at most a count that is not written yet.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Keeps how often something was refused whose lines are forgotten.
    fn sum_up(&mut self, subject: Subject, seen: Seen) {
        let before = self.refused.remove(&subject).map_or(0, |sum| sum.count);
        if self.refused.len() >= REMEMBERED {
            take_oldest(&mut self.refused);
        }
        self.refused.insert(subject, Seen { count: seen.count.saturating_add(before), ..seen });
    }
}

fn take_oldest(seen: &mut HashMap<Subject, Seen>) -> Option<(Subject, Seen)> {
    let oldest = seen.iter().min_by_key(|(_, seen)| seen.last).map(|(subject, _)| subject.clone());
    oldest.and_then(|subject| seen.remove_entry(&subject))
}

impl Default for Budget {
    fn default() -> Self {
        Self { bytes: Bucket::holding(HOUR), left_out: 0, summarized: None }
    }
}

impl Drop for Journal {
    /// A connection that was ended from outside may have noted something at last.
    fn drop(&mut self) {
        self.finish();
        self.log.finish(std::mem::take(&mut self.lock().lines));
    }
}

impl Seen {
    fn new(event: Event) -> Self {
        Self { event, id: String::new(), count: 0, last: SystemTime::now(), unwritten: 0, written: None }
    }

    fn is_due(&self) -> bool {
        self.written.is_none_or(|written| written.elapsed() >= AGAIN_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use nova_model::{Backend, Guest};
    use nova_proto::ids::{BootToken, PodUid, TenantId, WorkloadId};
    use nova_proto::syscalls::Start;

    use super::*;

    fn endpoint() -> Endpoint {
        let app = App {
            tenant: TenantId::new("t").expect("a name"),
            workload: WorkloadId::new("app").expect("a name"),
            image: None,
        };
        let guest = Guest { backend: Backend::Vsock { cid: 3 }, boot_token: BootToken([1; 16]) };
        Endpoint { app, pod_uid: PodUid::new("pod").expect("a name"), generation: 1, guest }
    }

    /// What is in the log after `fill`, as (kind, count).
    fn written(bytes_per_hour: u64, fill: impl FnOnce(&Journal)) -> (usize, Vec<(String, u64)>) {
        let dir = tempfile::tempdir().expect("a folder");
        let purpose = nova_daemon::audit::Purpose { name: "a log", while_it_fails: "nothing happens" };
        let log = Log::open(&dir.path().join("log"), purpose).expect("opened");
        let journal = Journal::new(&log, "node-1", &endpoint(), bytes_per_hour);
        fill(&journal);
        drop(journal);
        assert_eq!(log.flush(&mut Lines::default()), Some(0));
        let text = std::fs::read_to_string(dir.path().join("log")).expect("a log");
        let line = |line| {
            let line: serde_json::Value = serde_json::from_str(line).expect("JSON");
            (line["kind"].as_str().expect("a kind").to_owned(), line["count"].as_u64().expect("a count"))
        };
        (text.len(), text.lines().map(line).collect())
    }

    fn call(number: u32) -> Subject {
        Subject { call: (1, number), ..Subject::new("syscall", refusal(reason::NO_PROFILE)) }
    }

    #[test]
    fn the_same_thing_is_written_once_and_then_with_a_count() {
        let (_, lines) = written(1 << 20, |journal| (0..1000).for_each(|_| journal.note(call(7), 1, |event| event)));
        assert_eq!(lines, [("syscall".to_owned(), 1), ("syscall".to_owned(), 999)]);
    }

    fn start(argument: &str) -> Call {
        let start = Start { arguments: vec![argument.as_bytes().to_vec()], ..Start::default() };
        Call { id: 1, thread: 1, arch: 1, number: 59, registers: [0; 6], start: Some(start) }
    }

    #[test]
    fn starts_that_differ_in_their_arguments_are_two_events_and_their_sum_stays_right() {
        let note = |journal: &Journal, argument: &str| {
            let call = start(argument);
            journal.note(Subject::of(&call, refusal(reason::NO_PROFILE)), 1, |event| event.about(&call));
        };
        let (_, lines) = written(1 << 20, |journal| ["a", "b", "a"].into_iter().for_each(|one| note(journal, one)));
        assert_eq!(lines, vec![("syscall".to_owned(), 1); 3], "a, b, and a once more");
        written(1 << 20, |journal| {
            (0..1000).for_each(|number| note(journal, &number.to_string()));
            assert_eq!(journal.seen(|seen| Some(seen.count)).iter().sum::<u64>(), 1000);
        });
    }

    #[test]
    fn beyond_its_budget_a_guest_has_no_lines_but_every_event_counts() {
        let budget = 64 * 1024;
        let (bytes, lines) = written(budget, |journal| {
            let note = || (0..10_000).for_each(|number| journal.note(call(number), 1, |event| event));
            note();
            journal.tick();
            assert_eq!(journal.lock().budgets.denied.left_out, 0, "summarized although the budget is exhausted");
            note();
        });
        let sum: u64 = lines.iter().map(|(_, count)| count).sum();
        assert_eq!(sum, 20_000);
        assert_eq!(lines.last().map(|(kind, _)| kind.as_str()), Some("left_out"), "told although there is no room");
        assert!((bytes as u64) < 3 * budget, "{bytes}");
    }
}
