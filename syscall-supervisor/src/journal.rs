//! Per-guest audit logging with deduplication and an hourly quota.
//!
//! Repeats of an event within a minute are counted rather than written, so a guest that makes a million syscalls a
//! second cannot fill the disk and the totals stay accurate. Denials have a separate quota so that allowed syscalls
//! cannot crowd them out.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use nova_audit::{SyscallEvent, SyscallKind, SyscallReason, SyscallRecord, Verdict};
use nova_daemon::audit::{AuditLog, BacklogShare, RecordBuffer};
use nova_daemon::token_bucket::TokenBucket;
use nova_profile::store::AppIdentity;
use nova_proto::ids::ImageDigest;
use nova_proto::syscalls::PendingCall;

use crate::decider::denial;
use crate::endpoints::Endpoint;
use crate::event::{self, SyscallOutcome};

/// Each distinct event is written at most once per interval, with a repeat count.
const DEDUP_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum distinct events tracked per guest. When full, the least recently seen is evicted.
const MAX_TRACKED_EVENTS: usize = 128;
/// Minimum time between summaries of over-quota events. This bounds their volume, so they are not charged to the quota.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(10);
/// The quota window. The whole quota may be used in one burst.
const QUOTA_WINDOW: Duration = Duration::from_hours(1);

/// Record IDs are prefixed with the process start time, which keeps them unique across restarts.
static ID_PREFIX: LazyLock<u128> =
    LazyLock::new(|| SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis());
static NEXT_ID: AtomicU64 = AtomicU64::new(1);
/// Randomly keyed, so that a guest cannot hide one exec behind another with a hash collision.
static EXEC_HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// The deduplication key of an event.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct EventKey {
    pub(crate) kind: SyscallKind,
    /// The image of the calling container. Defaults to the endpoint's.
    pub(crate) image: Option<ImageDigest>,
    /// The syscall's architecture and number.
    pub(crate) call: (u32, u32),
    /// The significant argument values.
    pub(crate) registers: Vec<u64>,
    /// Path and hash of the program to be executed.
    pub(crate) program: Option<(Vec<u8>, Option<[u8; 32]>)>,
    /// Hash of the whole exec target, including its arguments.
    pub(crate) exec_hash: Option<u64>,
    pub(crate) outcome: SyscallOutcome,
}

impl EventKey {
    /// Creates a key for an event that is not tied to a syscall.
    pub(crate) fn new(kind: SyscallKind, outcome: SyscallOutcome) -> Self {
        Self { kind, image: None, call: (0, 0), registers: Vec::new(), program: None, exec_hash: None, outcome }
    }

    /// Creates a key for a decided syscall.
    pub(crate) fn for_call(call: &PendingCall, outcome: SyscallOutcome) -> Self {
        let program = call.exec.as_ref().and_then(|exec| exec.files.first());
        Self {
            kind: SyscallKind::Syscall,
            image: None,
            call: (call.arch, call.number),
            registers: event::significant_args(call),
            program: program.map(|file| (file.path.clone(), file.sha256)),
            exec_hash: call.exec.as_ref().map(|exec| EXEC_HASHER.hash_one(exec)),
            outcome,
        }
    }
}

/// An event and its occurrence count.
pub(crate) struct EventStats {
    pub(crate) event: SyscallEvent,
    /// See [`EventKey::image`].
    pub(crate) image: Option<ImageDigest>,
    /// ID of the latest audit record, or empty if none has been written.
    pub(crate) id: String,
    pub(crate) count: u64,
    pub(crate) last_seen: SystemTime,
    /// Occurrences since the latest audit record.
    unwritten: u64,
    written_at: Option<Instant>,
}

/// One guest's view of the audit log.
pub(crate) struct Journal {
    node: String,
    endpoint: Endpoint,
    log: AuditLog,
    backlog: BacklogShare,
    bytes_per_second: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    buffer: RecordBuffer,
    recent: HashMap<EventKey, EventStats>,
    /// Denials evicted from `recent`, aggregated regardless of exec arguments.
    evicted_denials: HashMap<EventKey, EventStats>,
    quotas: LogQuotas,
}

#[derive(Default)]
struct LogQuotas {
    allowed: LogQuota,
    denied: LogQuota,
}

/// The log quota for one class of events.
struct LogQuota {
    bytes: TokenBucket,
    /// Events dropped since the last summary.
    dropped: u64,
    summarized_at: Option<Instant>,
}

impl Journal {
    /// Creates a journal in which allowed and denied syscalls each have a quota of `bytes_per_hour`.
    pub(crate) fn new(log: &AuditLog, node: &str, endpoint: &Endpoint, bytes_per_hour: u64) -> Self {
        Self {
            node: node.to_owned(),
            endpoint: endpoint.clone(),
            log: log.clone(),
            backlog: BacklogShare::default(),
            bytes_per_second: bytes_per_hour / QUOTA_WINDOW.as_secs(),
            state: Mutex::default(),
        }
    }

    /// Records `count` occurrences of an event. On return they are either queued for writing or counted.
    pub(crate) fn record(&self, key: EventKey, count: u64, build_event: impl FnOnce(SyscallEvent) -> SyscallEvent) {
        let mut state = self.lock();
        if !state.recent.contains_key(&key) && state.recent.len() >= MAX_TRACKED_EVENTS {
            self.evict_oldest(&mut state);
        }

        let State { buffer, recent, quotas, .. } = &mut *state;
        let entry = recent.entry(key).or_insert_with_key(|key| EventStats {
            image: key.image.clone(),
            ..EventStats::new(build_event(key.outcome.to_event(key.kind)))
        });

        entry.count = entry.count.saturating_add(count);
        entry.unwritten = entry.unwritten.saturating_add(count);
        entry.last_seen = SystemTime::now();

        if entry.is_due() {
            self.write(buffer, entry, quotas);
        }
    }

    /// Writes the repeat counts that are due. Called every second.
    pub(crate) fn tick(&self) {
        self.flush_counts(EventStats::is_due, false);
    }

    /// Writes all outstanding repeat counts and over-quota summaries.
    pub(crate) fn finish(&self) {
        self.flush_counts(|_| true, true);
    }

    /// Applies `f` to every tracked event and collects the results.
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
            let is_summary_due = is_final || quota.summarized_at.is_none_or(|at| at.elapsed() >= SUMMARY_INTERVAL);
            if quota.dropped > 0 && is_summary_due && (is_final || !self.log.is_backlogged(&self.backlog)) {
                let outcome = SyscallOutcome { verdict, ..denial(SyscallReason::LogBudget) };
                let mut summary = EventStats::new(outcome.to_event(SyscallKind::Dropped));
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

    /// Writes a record with the outstanding count, or counts it as dropped if the quota or the backlog is exhausted.
    fn write(&self, buffer: &mut RecordBuffer, stats: &mut EventStats, quotas: &mut LogQuotas) {
        let is_denial = stats.event.verdict == Verdict::Deny;
        let quota = if is_denial { &mut quotas.denied } else { &mut quotas.allowed };
        if quota.bytes.time_to_refill() < QUOTA_WINDOW && !self.log.is_backlogged(&self.backlog) {
            let len = self.append(buffer, stats);
            // Only the charge matters, so the returned delay is ignored.
            let _ = quota.bytes.acquire(len as u64, self.bytes_per_second);
        } else {
            stats.written_at = Some(Instant::now());
            quota.dropped = quota.dropped.saturating_add(std::mem::take(&mut stats.unwritten));
        }
    }

    /// Appends a record and returns its length in bytes.
    fn append(&self, buffer: &mut RecordBuffer, stats: &mut EventStats) -> usize {
        let count = std::mem::take(&mut stats.unwritten);
        stats.written_at = Some(Instant::now());
        stats.id = format!("{:x}-{:x}", *ID_PREFIX, NEXT_ID.fetch_add(1, Ordering::Relaxed));

        let AppIdentity { tenant, workload, image } = self.endpoint.app.with_image(stats.image.clone());
        let record = SyscallRecord {
            time: humantime::format_rfc3339_micros(SystemTime::now()).to_string(),
            id: stats.id.clone(),
            node: self.node.clone(),
            tenant: tenant.into(),
            workload: workload.into(),
            image: image.map(|image| image.to_string()).unwrap_or_default(),
            pod_uid: self.endpoint.pod_uid.to_string(),
            generation: self.endpoint.generation,
            event: stats.event.clone(),
            count,
        };

        self.log.append(buffer, &self.backlog, true, |out| {
            serde_json::to_writer(&mut *out, &record)?;
            out.push(b'\n');
            serde_json::Result::Ok(())
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic leaves at most an unwritten count, so poisoning is harmless.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Retains the count of an evicted denial.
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
    /// Flushes again, since an aborted connection may have recorded events after the explicit flush.
    fn drop(&mut self) {
        self.finish();
    }
}

impl EventStats {
    fn new(event: SyscallEvent) -> Self {
        Self {
            event,
            image: None,
            id: String::new(),
            count: 0,
            last_seen: SystemTime::now(),
            unwritten: 0,
            written_at: None,
        }
    }

    fn is_due(&self) -> bool {
        self.written_at.is_none_or(|written_at| written_at.elapsed() >= DEDUP_INTERVAL)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use nova_model::{Backend, Guest};
    use nova_proto::ids::{BootToken, PodUid, TenantId, WorkloadId};
    use nova_proto::syscalls::ExecTarget;

    use super::*;

    pub(crate) fn endpoint() -> Endpoint {
        let app =
            AppIdentity { tenant: TenantId::new("t").unwrap(), workload: WorkloadId::new("app").unwrap(), image: None };
        let guest = Guest { backend: Backend::Vsock { cid: 3 }, boot_token: BootToken([1; 16]) };
        Endpoint {
            app,
            pod_uid: PodUid::new("pod").unwrap(),
            generation: 1,
            guest,
            is_recorded: false,
            recorded_images: Default::default(),
            has_containers: false,
        }
    }

    /// Runs `fill` and returns the log's size and its records as `(kind, count)`.
    fn run_journal(bytes_per_hour: u64, fill: impl FnOnce(&Journal)) -> (usize, Vec<(String, u64)>) {
        let dir = tempfile::tempdir().unwrap();
        let description = nova_daemon::audit::LogDescription { name: "a log", impact: "nothing happens" };
        let log = AuditLog::open(&dir.path().join("log"), description).unwrap();
        let journal = Journal::new(&log, "node-1", &endpoint(), bytes_per_hour);
        fill(&journal);
        drop(journal);
        assert_eq!(log.flush(&mut RecordBuffer::default()), Some(0));

        let text = std::fs::read_to_string(dir.path().join("log")).unwrap();
        let line = |line| {
            let line: serde_json::Value = serde_json::from_str(line).unwrap();
            (line["kind"].as_str().unwrap().to_owned(), line["count"].as_u64().unwrap())
        };
        (text.len(), text.lines().map(line).collect())
    }

    fn syscall_key(number: u32) -> EventKey {
        EventKey { call: (1, number), ..EventKey::new(SyscallKind::Syscall, denial(SyscallReason::NoProfile)) }
    }

    #[test]
    fn aggregates_repeated_events() {
        let (_, records) =
            run_journal(1 << 20, |journal| (0..1000).for_each(|_| journal.record(syscall_key(7), 1, |event| event)));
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
            journal.record(EventKey::for_call(&call, denial(SyscallReason::NoProfile)), 1, |event| {
                event::with_call(event, &call)
            });
        };

        let (_, records) =
            run_journal(1 << 20, |journal| ["a", "b", "a"].into_iter().for_each(|argument| record(journal, argument)));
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
        assert_eq!(records.last().unwrap().0, "dropped", "the final summary should be written despite the quota");
        assert!((bytes as u64) < 3 * quota, "{bytes}");
    }
}
