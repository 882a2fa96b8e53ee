//! Summaries of repeated allowed calls, for an endpoint that has spent its budget.
//!
//! A call is counted instead of written if a recent full record has the same [`RepeatKey`]. A stream is counted only
//! as a whole: its `open` record is deferred, and is still written unless a repeated `close` follows promptly.
//!
//! Only the end of a call shows whether it is a repeat, but calls are throttled before they are decided, so that no
//! permit goes stale while it waits. The table therefore also predicts repeats, by caller and path. A wrong prediction
//! changes when a call proceeds, but never its record.

mod key;

use std::collections::{HashMap, HashSet};
use std::hash::BuildHasher;
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use compact_str::CompactString;
use foldhash::quality::RandomState;
use nova_audit::RecordKind;

use self::key::RepeatKey;
use super::event::{AuditEvent, RepeatedRecord};
use crate::limits::Source;

/// The age at which a full record no longer stands for later calls.
const MAX_RECORD_AGE: Duration = Duration::from_secs(60);
/// Maximum size of the remembered records, as written. About 400 ordinary ones fit.
const MAX_TABLE_BYTES: usize = 256 * 1024;
/// Summaries are charged too. At this interval, the smallest budget pays for those of two distinct calls.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(5);
/// Summaries are written early after this long without a repeat, before an idle thread stops ticking.
const IDLE_DELAY: Duration = Duration::from_secs(1);
/// A stream that lasts longer than this has its own records.
const MAX_OPEN_DELAY: Duration = Duration::from_secs(1);
const MAX_DEFERRED_OPENS: usize = 256;

/// One thread's recent full records of one endpoint.
#[derive(Default)]
pub(super) struct RepeatTable {
    /// By the hash of their key.
    recent: HashMap<u64, RecentRecord, RandomState>,
    bytes: usize,
    /// By decision ID.
    deferred_opens: HashMap<CompactString, DeferredOpen, RandomState>,
    /// Hashes of the callers and paths whose last call was a repeat. Each belongs to a record in `recent`.
    expected: HashSet<u64, RandomState>,
    unwritten: Option<CountingPeriod>,
    hasher: RandomState,
}

struct RecentRecord {
    event: Box<AuditEvent>,
    written_at: Instant,
    bytes: usize,
    was_repeated: bool,
    totals: Totals,
}

/// The repeats since the last summary.
#[derive(Default)]
struct Totals {
    count: u64,
    header_bytes: usize,
    query_bytes: usize,
    bytes_in: u64,
    bytes_out: u64,
    sent_after_us: u64,
    duration_us: u64,
}

struct DeferredOpen {
    event: Box<AuditEvent>,
    due_at: Instant,
}

/// The times of the first and last repeats that are in no summary yet.
#[derive(Clone, Copy)]
struct CountingPeriod {
    first: Instant,
    last: Instant,
}

impl RepeatTable {
    /// Counts or defers `event` and returns true if it repeats a recent record. Otherwise the caller must write it.
    pub(super) fn try_absorb(&mut self, event: &AuditEvent, now: Instant) -> bool {
        let Some(key) = RepeatKey::new(event) else { return false };
        let Some(recent) = self.recent.get_mut(&self.hasher.hash_one(&key)) else { return false };
        if recent.is_expired(now) || !recent.has_key(key) {
            return false;
        }

        recent.was_repeated = true;
        if event.kind == RecordKind::Open {
            // A slow WebSocket handshake has an earlier `open` record.
            return !event.follows_open && self.try_defer(event, now);
        }

        // An `open` record in the log needs the record that ends it.
        if event.follows_open && self.deferred_opens.remove(&event.decision_id).is_none() {
            return false;
        }

        recent.totals.add(event);
        self.unwritten.get_or_insert(CountingPeriod { first: now, last: now }).last = now;

        // A connection is not throttled itself, and says nothing about the calls on it.
        if event.kind != RecordKind::Connection {
            self.expected.insert(self.prediction_key(event.source(), &event.path));
        }
        true
    }

    /// Takes the deferred record that must be written before `close`, if there is one.
    pub(super) fn take_deferred_open(&mut self, close: &AuditEvent) -> Option<Box<AuditEvent>> {
        self.deferred_opens.remove(&close.decision_id).map(|open| open.event)
    }

    /// Notes that `event` was written in full, as a line of `bytes` bytes.
    pub(super) fn remember(&mut self, event: &AuditEvent, bytes: usize, now: Instant) {
        let Some(key) = RepeatKey::new(event) else { return self.expect_no_repeat(event) };
        let hash = self.hasher.hash_one(&key);

        if let Some(recent) = self.recent.get_mut(&hash) {
            if !recent.is_expired(now) || !recent.has_key(key) {
                return self.expect_no_repeat(event);
            }

            recent.event.decision_id.clone_from(&event.decision_id);
            recent.written_at = now;
            return;
        }

        self.expect_no_repeat(event);

        // A flood of distinct calls must not displace the repeated ones, nor keep out a new one.
        if self.bytes + bytes > MAX_TABLE_BYTES {
            self.evict(|recent| !recent.was_repeated);
        }

        if self.bytes + bytes <= MAX_TABLE_BYTES {
            let event = Box::new(event.clone());
            let recent = RecentRecord { event, written_at: now, bytes, was_repeated: false, totals: Totals::default() };
            self.recent.insert(hash, recent);
            self.bytes += bytes;
        }
    }

    /// Returns whether the last call from `source` with this path was a repeat.
    pub(super) fn expects_repeat(&self, source: Source, path: &str) -> bool {
        self.expected.contains(&self.prediction_key(source, path))
    }

    /// Takes the deferred records and summaries that are due, or all of them if `force` is set.
    pub(super) fn take_due(&mut self, now: Instant, force: bool) -> Vec<AuditEvent> {
        let opens = self.deferred_opens.extract_if(|_, open| force || open.due_at <= now);
        let mut due: Vec<_> = opens.map(|(_, open)| *open.event).collect();
        for open in &due {
            self.expect_no_repeat(open);
        }

        if !force && self.unwritten.is_some_and(|period| !period.is_over(now)) {
            return due;
        }

        self.evict(|recent| recent.totals.count == 0 && recent.is_expired(now));
        self.unwritten = None;
        due.extend(self.recent.values_mut().filter_map(RecentRecord::take_summary));
        due
    }

    /// Returns whether some repeats are in no summary yet.
    pub(super) fn has_counts(&self) -> bool {
        self.unwritten.is_some()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.recent.is_empty() && self.deferred_opens.is_empty()
    }

    fn try_defer(&mut self, open: &AuditEvent, now: Instant) -> bool {
        if self.deferred_opens.len() >= MAX_DEFERRED_OPENS {
            return false;
        }

        let deferred = DeferredOpen { event: Box::new(open.clone()), due_at: now + MAX_OPEN_DELAY };
        self.deferred_opens.insert(open.decision_id.clone(), deferred);
        true
    }

    fn evict(&mut self, is_evicted: impl Fn(&RecentRecord) -> bool) {
        let old_len = self.recent.len();
        self.recent.retain(|_, recent| !is_evicted(recent));
        if self.recent.len() == old_len {
            return;
        }

        self.bytes = self.recent.values().map(|recent| recent.bytes).sum();
        let keys = self.recent.values().map(|recent| self.prediction_key(recent.event.source(), &recent.event.path));
        self.expected = keys.filter(|key| self.expected.contains(key)).collect();
    }

    fn expect_no_repeat(&mut self, event: &AuditEvent) {
        self.expected.remove(&self.prediction_key(event.source(), &event.path));
    }

    fn prediction_key(&self, source: Source, path: &str) -> u64 {
        self.hasher.hash_one((source, path))
    }
}

impl RecentRecord {
    fn has_key(&self, key: RepeatKey<'_>) -> bool {
        RepeatKey::new(&self.event) == Some(key)
    }

    fn is_expired(&self, now: Instant) -> bool {
        now >= self.written_at + MAX_RECORD_AGE
    }

    /// A summary has all the common fields, so that it stays meaningful after retention has deleted the full record.
    fn take_summary(&mut self) -> Option<AuditEvent> {
        let Totals { count, header_bytes, query_bytes, bytes_in, bytes_out, sent_after_us, duration_us } =
            std::mem::take(&mut self.totals);
        if count == 0 {
            return None;
        }

        let full = AuditEvent::clone(&self.event);
        Some(AuditEvent {
            time: SystemTime::now(),
            kind: RecordKind::Summary,
            decision_id: CompactString::default(),
            call_id: CompactString::default(),
            trace_id: None,
            src: full.src.map(|src| SocketAddr::new(src.ip(), 0)),
            header_bytes,
            query_bytes,
            bytes_in,
            bytes_out,
            sent_after_us: full.sent_after_us.and(Some(sent_after_us)),
            duration_us,
            count: Some(count),
            repeated: Some(Box::new(RepeatedRecord { kind: full.kind, decision_id: full.decision_id })),
            ..full
        })
    }
}

impl Totals {
    fn add(&mut self, event: &AuditEvent) {
        self.count += 1;
        self.header_bytes += event.header_bytes;
        self.query_bytes += event.query_bytes;
        self.bytes_in += event.bytes_in;
        self.bytes_out += event.bytes_out;
        self.sent_after_us += event.sent_after_us.unwrap_or(0);
        self.duration_us += event.duration_us;
    }
}

impl CountingPeriod {
    fn is_over(self, now: Instant) -> bool {
        now >= self.first + SUMMARY_INTERVAL || now >= self.last + IDLE_DELAY
    }
}

#[cfg(test)]
pub(super) mod tests;
