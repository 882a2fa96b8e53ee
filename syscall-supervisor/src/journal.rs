//! What is written of one guest. The same thing again within a minute is counted instead, and the lines of an hour have a budget: a guest
//! that calls a million times a second fills no disk, and the sums stay right. Denials have a budget of their own, so that allowed calls
//! cannot crowd them out.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use nova_daemon::audit::{RecordBuffer, AuditLog};
use nova_daemon::bucket::TokenBucket;
use nova_proto::syscalls::PendingCall;
use serde::Serialize;

use crate::endpoints::{AppIdentity, Endpoint};
use crate::event::{self, AuditEvent, SyscallOutcome, Verdict};
use crate::judge::{reason, denial};

/// The same thing is written once in this time, with how often it happened.
const DEDUP_INTERVAL: Duration = Duration::from_secs(60);
/// Different things of one guest that are remembered. One more drives out the one that was seen last longest ago.
const MAX_TRACKED_EVENTS: usize = 128;
/// Minimum time between two summaries of events beyond a budget. This bounds their size, so they are not charged to the budget.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(10);
/// What a budget is for; all of it can be used at once.
const QUOTA_WINDOW: Duration = Duration::from_hours(1);

/// Ids of lines begin with the moment at which the process started, so that none comes twice.
static ID_PREFIX: LazyLock<u128> =
    LazyLock::new(|| SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis());
static NEXT_ID: AtomicU64 = AtomicU64::new(1);
/// Starts are told apart by a hash. No guest knows its keys, so none can hide one start behind another.
static EXEC_HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// What makes two events the same.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct EventKey {
    /// Kind of the event.
    pub(crate) kind: &'static str,
    /// Architecture and number of the call.
    pub(crate) call: (u32, u32),
    /// Registers that say what it is about.
    pub(crate) registers: Vec<u64>,
    /// Path and hash of the program that it would start.
    pub(crate) program: Option<(Vec<u8>, Option<[u8; 32]>)>,
    /// Hash of all that is told of that start, with its arguments.
    pub(crate) exec_hash: Option<u64>,
    /// What became of it.
    pub(crate) outcome: SyscallOutcome,
}

impl EventKey {
    /// Something that is about no call.
    pub(crate) fn new(kind: &'static str, outcome: SyscallOutcome) -> Self {
        Self { kind, call: (0, 0), registers: Vec::new(), program: None, exec_hash: None, outcome }
    }

    /// A call that was decided.
    pub(crate) fn for_call(call: &PendingCall, outcome: SyscallOutcome) -> Self {
        let program = call.exec.as_ref().and_then(|exec| exec.files.first());
        Self {
            kind: "syscall",
            call: (call.arch, call.number),
            registers: event::significant_args(call),
            program: program.map(|file| (file.path.clone(), file.sha256)),
            exec_hash: call.exec.as_ref().map(|exec| EXEC_HASHER.hash_one(exec)),
            outcome,
        }
    }
}

/// Something that happened, once or more often.
pub(crate) struct EventStats {
    /// What the log says of it.
    pub(crate) event: AuditEvent,
    /// Its last line; empty: none was written.
    pub(crate) id: String,
    /// How often.
    pub(crate) count: u64,
    /// When it happened last.
    pub(crate) last_seen: SystemTime,
    /// How often since its last line.
    unwritten: u64,
    written_at: Option<Instant>,
}

/// The log, as one guest fills it.
pub(crate) struct Journal {
    node: String,
    endpoint: Endpoint,
    log: AuditLog,
    bytes_per_second: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    buffer: RecordBuffer,
    recent: HashMap<EventKey, EventStats>,
    /// Refusals that were driven out of `seen`, summed up whatever their arguments were.
    evicted_denials: HashMap<EventKey, EventStats>,
    quotas: LogQuotas,
}

#[derive(Default)]
struct LogQuotas {
    allowed: LogQuota,
    denied: LogQuota,
}

/// The log space of one class of events.
struct LogQuota {
    bytes: TokenBucket,
    /// Events without a line since the last summary.
    dropped: u64,
    summarized_at: Option<Instant>,
}

#[derive(Serialize)]
struct AuditRecord<'a> {
    time: String,
    id: &'a str,
    node: &'a str,
    #[serde(flatten)]
    app: &'a AppIdentity,
    pod_uid: &'a str,
    generation: u64,
    #[serde(flatten)]
    event: &'a AuditEvent,
    count: u64,
}

impl Journal {
    /// For the lines of this endpoint, whose allowed and denied calls may each take so many bytes an hour.
    pub(crate) fn new(log: &AuditLog, node: &str, endpoint: &Endpoint, bytes_per_hour: u64) -> Self {
        Self {
            node: node.to_owned(),
            endpoint: endpoint.clone(),
            log: log.clone(),
            bytes_per_second: bytes_per_hour / QUOTA_WINDOW.as_secs(),
            state: Mutex::default(),
        }
    }

    /// Notes that something happened `count` times. It is on its way into the file when this returns, or counted.
    pub(crate) fn record(&self, key: EventKey, count: u64, build_event: impl FnOnce(AuditEvent) -> AuditEvent) {
        let mut state = self.lock();
        if !state.recent.contains_key(&key) && state.recent.len() >= MAX_TRACKED_EVENTS {
            self.evict_oldest(&mut state);
        }
        let State { buffer, recent, quotas, .. } = &mut *state;
        let (kind, outcome) = (key.kind, key.outcome.clone());
        let entry = recent.entry(key).or_insert_with(|| EventStats::new(build_event(AuditEvent::new(kind, &outcome))));
        entry.count = entry.count.saturating_add(count);
        entry.unwritten = entry.unwritten.saturating_add(count);
        entry.last_seen = SystemTime::now();
        if entry.is_due() {
            self.write(buffer, entry, quotas);
        }
    }

    /// Writes what was only counted for long enough. Called every second.
    pub(crate) fn tick(&self) {
        self.flush_counts(EventStats::is_due, false);
    }

    /// Writes all that was only counted, and in any case how much had no room.
    pub(crate) fn finish(&self) {
        self.flush_counts(|_| true, true);
    }

    /// What `what` makes of all that is remembered.
    pub(crate) fn filter_map_events<T>(&self, f: impl Fn(&EventStats) -> Option<T>) -> Vec<T> {
        let state = self.lock();
        state.recent.values().chain(state.evicted_denials.values()).filter_map(f).collect()
    }

    fn flush_counts(&self, is_due: impl Fn(&EventStats) -> bool, is_final: bool) {
        let mut state = self.lock();
        let State { buffer, recent, quotas, .. } = &mut *state;
        for entry in recent.values_mut().filter(|entry| entry.unwritten > 0 && is_due(entry)) {
            self.write(buffer, entry, quotas);
        }
        for (verdict, quota) in [(Verdict::Allow, &mut quotas.allowed), (Verdict::Deny, &mut quotas.denied)] {
            if quota.dropped > 0 && (is_final || quota.summarized_at.is_none_or(|at| at.elapsed() >= SUMMARY_INTERVAL)) {
                let mut summary = EventStats::new(AuditEvent::new("left_out", &SyscallOutcome { verdict, ..denial(reason::LOG_BUDGET) }));
                summary.unwritten = std::mem::take(&mut quota.dropped);
                quota.summarized_at = Some(Instant::now());
                self.append(buffer, &mut summary);
            }
        }
        self.log.tick(buffer);
    }

    fn evict_oldest(&self, state: &mut State) {
        let Some((key, mut stats)) = take_oldest(&mut state.recent) else { return };
        if stats.unwritten > 0 {
            self.write(&mut state.buffer, &mut stats, &mut state.quotas);
        }
        if key.outcome.verdict == Verdict::Deny {
            state.add_evicted_denial(EventKey { exec_hash: None, ..key }, stats);
        }
    }

    /// Writes a line with how often it happened, or counts that as left out.
    fn write(&self, buffer: &mut RecordBuffer, stats: &mut EventStats, quotas: &mut LogQuotas) {
        let is_denial = stats.event.verdict == Verdict::Deny.as_str();
        let quota = if is_denial { &mut quotas.denied } else { &mut quotas.allowed };
        if quota.bytes.time_to_refill() < QUOTA_WINDOW {
            let len = self.append(buffer, stats);
            // Only counted: nobody waits for it.
            let _ = quota.bytes.acquire(len as u64, self.bytes_per_second);
        } else {
            stats.written_at = Some(Instant::now());
            quota.dropped = quota.dropped.saturating_add(std::mem::take(&mut stats.unwritten));
        }
    }

    /// Returns the length of the line in bytes.
    fn append(&self, buffer: &mut RecordBuffer, stats: &mut EventStats) -> usize {
        let count = std::mem::take(&mut stats.unwritten);
        stats.written_at = Some(Instant::now());
        stats.id = format!("{:x}-{:x}", *ID_PREFIX, NEXT_ID.fetch_add(1, Ordering::Relaxed));
        let record = AuditRecord {
            time: humantime::format_rfc3339_micros(SystemTime::now()).to_string(),
            id: &stats.id,
            node: &self.node,
            app: &self.endpoint.app,
            pod_uid: self.endpoint.pod_uid.as_str(),
            generation: self.endpoint.generation,
            event: &stats.event,
            count,
        };
        self.log.append(buffer, true, |out| {
            serde_json::to_writer(&mut *out, &record)?;
            out.push(b'\n');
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
    fn add_evicted_denial(&mut self, key: EventKey, stats: EventStats) {
        let previous = self.evicted_denials.remove(&key).map_or(0, |sum| sum.count);
        if self.evicted_denials.len() >= MAX_TRACKED_EVENTS {
            take_oldest(&mut self.evicted_denials);
        }
        self.evicted_denials.insert(key, EventStats { count: stats.count.saturating_add(previous), ..stats });
    }
}

fn take_oldest(events: &mut HashMap<EventKey, EventStats>) -> Option<(EventKey, EventStats)> {
    let oldest = events.iter().min_by_key(|(_, stats)| stats.last_seen).map(|(key, _)| key.clone());
    oldest.and_then(|key| events.remove_entry(&key))
}

impl Default for LogQuota {
    fn default() -> Self {
        Self { bytes: TokenBucket::with_window(QUOTA_WINDOW), dropped: 0, summarized_at: None }
    }
}

impl Drop for Journal {
    /// A connection that was ended from outside may have noted something at last.
    fn drop(&mut self) {
        self.finish();
        self.log.finish(std::mem::take(&mut self.lock().buffer));
    }
}

impl EventStats {
    fn new(event: AuditEvent) -> Self {
        Self { event, id: String::new(), count: 0, last_seen: SystemTime::now(), unwritten: 0, written_at: None }
    }

    fn is_due(&self) -> bool {
        self.written_at.is_none_or(|written_at| written_at.elapsed() >= DEDUP_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use nova_model::{Backend, Guest};
    use nova_proto::ids::{BootToken, PodUid, TenantId, WorkloadId};
    use nova_proto::syscalls::ExecTarget;

    use super::*;

    fn endpoint() -> Endpoint {
        let app = AppIdentity {
            tenant: TenantId::new("t").expect("a name"),
            workload: WorkloadId::new("app").expect("a name"),
            image: None,
        };
        let guest = Guest { backend: Backend::Vsock { cid: 3 }, boot_token: BootToken([1; 16]) };
        Endpoint { app, pod_uid: PodUid::new("pod").expect("a name"), generation: 1, guest }
    }

    /// What is in the log after `fill`, as (kind, count).
    fn run_journal(bytes_per_hour: u64, fill: impl FnOnce(&Journal)) -> (usize, Vec<(String, u64)>) {
        let dir = tempfile::tempdir().expect("a folder");
        let description = nova_daemon::audit::LogDescription { name: "a log", impact: "nothing happens" };
        let log = AuditLog::open(&dir.path().join("log"), description).expect("opened");
        let journal = Journal::new(&log, "node-1", &endpoint(), bytes_per_hour);
        fill(&journal);
        drop(journal);
        assert_eq!(log.flush(&mut RecordBuffer::default()), Some(0));
        let text = std::fs::read_to_string(dir.path().join("log")).expect("a log");
        let line = |line| {
            let line: serde_json::Value = serde_json::from_str(line).expect("JSON");
            (line["kind"].as_str().expect("a kind").to_owned(), line["count"].as_u64().expect("a count"))
        };
        (text.len(), text.lines().map(line).collect())
    }

    fn syscall_key(number: u32) -> EventKey {
        EventKey { call: (1, number), ..EventKey::new("syscall", denial(reason::NO_PROFILE)) }
    }

    #[test]
    fn aggregates_repeated_events() {
        let (_, records) = run_journal(1 << 20, |journal| (0..1000).for_each(|_| journal.record(syscall_key(7), 1, |event| event)));
        assert_eq!(records, [("syscall".to_owned(), 1), ("syscall".to_owned(), 999)]);
    }

    fn exec_call(argument: &str) -> PendingCall {
        let exec = ExecTarget { arguments: vec![argument.as_bytes().to_vec()], ..ExecTarget::default() };
        PendingCall { id: 1, thread: 1, arch: 1, number: 59, registers: [0; 6], exec: Some(exec) }
    }

    #[test]
    fn distinguishes_execs_by_arguments() {
        let record = |journal: &Journal, argument: &str| {
            let call = exec_call(argument);
            journal.record(EventKey::for_call(&call, denial(reason::NO_PROFILE)), 1, |event| event.with_call(&call));
        };
        let (_, records) = run_journal(1 << 20, |journal| ["a", "b", "a"].into_iter().for_each(|argument| record(journal, argument)));
        assert_eq!(records, vec![("syscall".to_owned(), 1); 3], "a, b, and a once more");
        run_journal(1 << 20, |journal| {
            (0..1000).for_each(|number| record(journal, &number.to_string()));
            assert_eq!(journal.filter_map_events(|stats| Some(stats.count)).iter().sum::<u64>(), 1000);
        });
    }

    #[test]
    fn counts_events_beyond_quota() {
        let quota = 64 * 1024;
        let (bytes, records) = run_journal(quota, |journal| {
            let record = || (0..10_000).for_each(|number| journal.record(syscall_key(number), 1, |event| event));
            record();
            journal.tick();
            assert_eq!(journal.lock().quotas.denied.dropped, 0, "summarized although the budget is exhausted");
            record();
        });
        let sum: u64 = records.iter().map(|(_, count)| count).sum();
        assert_eq!(sum, 20_000);
        assert_eq!(records.last().map(|(kind, _)| kind.as_str()), Some("left_out"), "told although there is no room");
        assert!((bytes as u64) < 3 * quota, "{bytes}");
    }
}
