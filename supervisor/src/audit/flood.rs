//! Per-thread flood control for the audit log.
//!
//! Beyond a per-second limit, denials and connections on which nothing was allowed are counted instead of written, so
//! that a flood cannot fill the disk. All other records are charged to the endpoint's budget, and once that is
//! spent, they pass through a [`RepeatTable`].
//!
//! An endpoint whose records fill its share of the backlog gets no new permits, so its other records are only counted.
//! The records of calls that already have a permit are still written.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use foldhash::fast::RandomState;
use nova_audit::{Direction, Reason, RecordKind, Verdict};
use nova_daemon::audit::{AuditLog, RecordBuffer};
use nova_proto::ids::PodUid;

use super::budget::{AuditBudgets, BudgetEffect, EndpointBudget};
use super::counts::TrafficCounters;
use super::event::AuditEvent;
use super::repeats::RepeatTable;
use crate::endpoint::EndpointSpec;
use crate::limits::{Source, memory};

/// A denial counts once for every started multiple of this size.
const BYTES_PER_DENIAL: usize = 512;
/// The debt up to which a call that looks like a repeat does not wait. The caller chooses how its call looks, so this
/// bounds the extra records that it can cause.
const REPEAT_OVERDRAFT: Duration = Duration::from_secs(60);

/// A count of equivalent records that were not written.
pub(super) struct Suppressed {
    pub(super) endpoint: Arc<EndpointSpec>,
    pub(super) direction: Direction,
    pub(super) verdict: Verdict,
    pub(super) reason: Reason,
    pub(super) count: u64,
}

impl Suppressed {
    /// Returns the values that the records of one summary have in common.
    fn key(&self) -> (Direction, Verdict, Reason, &PodUid, u64) {
        (self.direction, self.verdict, self.reason, &self.endpoint.pod_uid, self.endpoint.generation)
    }
}

/// Merges `entry` into the matching element of `summaries`, or appends it.
pub(super) fn merge(summaries: &mut Vec<Suppressed>, entry: Suppressed) {
    match summaries.iter_mut().find(|summary| summary.key() == entry.key()) {
        Some(summary) => summary.count += entry.count,
        None => summaries.push(entry),
    }
}

/// The destination of one thread's records.
pub(super) struct RecordWriter<'a> {
    pub(super) log: &'a AuditLog,
    pub(super) records: &'a mut RecordBuffer,
    pub(super) budgets: &'a AuditBudgets,
    pub(super) now: Instant,
    /// Whether records are submitted at once.
    pub(super) immediate: bool,
    /// Whether the calls of a backlogged endpoint are refused. Otherwise their records are discarded.
    pub(super) required: bool,
}

impl RecordWriter<'_> {
    /// Writes a record, and returns its size in bytes.
    fn write(&mut self, event: &AuditEvent, budget: &EndpointBudget) -> usize {
        self.log.append(self.records, &budget.backlog, self.immediate, |out| event.write_line(out))
    }

    /// Like [`Self::write`], and charges the record to `budget`.
    fn write_charged(&mut self, event: &AuditEvent, budget: &EndpointBudget) -> usize {
        let bytes = self.write(event, budget);
        self.budgets.charge(budget, event.source(), bytes, self.now);
        bytes
    }
}

/// One thread's denial counters and recent records, by endpoint.
#[derive(Default)]
pub(super) struct FloodControl {
    by_pod: HashMap<PodUid, EndpointWindow, RandomState>,
    suppressed: Vec<Suppressed>,
}

/// This thread's output for one endpoint in the current second.
struct EndpointWindow {
    /// Unix time of the last record, in seconds.
    second: u64,
    /// Number of suppressible records in that second.
    denials: u32,
    budget: Arc<EndpointBudget>,
    /// Exists only while the budget is spent, and shortly afterwards.
    repeats: Option<Box<RepeatTable>>,
}

impl FloodControl {
    /// Writes `event`, or counts it for a summary. `limit` is the number of denials to write per second.
    pub(super) fn write(&mut self, event: &AuditEvent, limit: u32, writer: &mut RecordWriter<'_>) {
        let window = match self.by_pod.get_mut(&event.endpoint.pod_uid) {
            Some(window) => window,
            None => {
                let budget = writer.budgets.for_endpoint(&event.endpoint);
                let window = EndpointWindow { second: 0, denials: 0, budget, repeats: None };
                self.by_pod.entry(event.endpoint.pod_uid.clone()).or_insert(window)
            }
        };
        window.advance(event.time);

        let is_backlogged = writer.log.is_backlogged(&window.budget.backlog);
        let is_unused_connection = event.kind == RecordKind::Connection && !event.served;

        match (is_suppressible(event), is_backlogged) {
            (true, false) if window.denials < limit && window.budget.admits_denial() => {
                return window.write_denial(event, writer);
            }
            (true, _) => {}
            (false, true) if is_unused_connection => {}
            (false, true) if !writer.required => return writer.log.count_discarded(),
            (false, _) => return window.write_call(event, writer),
        }

        // Suppressed denials also count, so that a flood is still delayed when nothing is written.
        window.denials = window.denials.saturating_add(1);

        let endpoint = Arc::clone(&event.endpoint);
        let AuditEvent { direction, verdict, reason, .. } = *event;
        merge(&mut self.suppressed, Suppressed { endpoint, direction, verdict, reason, count: 1 });
    }

    /// Writes the summaries of repeated calls and the deferred `open` records that are due, or all if `force` is set.
    pub(super) fn write_repeats(&mut self, force: bool, writer: &mut RecordWriter<'_>, counters: &TrafficCounters) {
        for window in self.by_pod.values_mut() {
            let Some(repeats) = &mut window.repeats else { continue };
            if repeats.has_counts() {
                window.budget.report(BudgetEffect::Summarized, Duration::ZERO);
            }

            for event in repeats.take_due(writer.now, force) {
                writer.write_charged(&event, &window.budget);
                if let Some(count) = event.count {
                    counters.count_budget_effect(&event.endpoint, BudgetEffect::Summarized, count);
                }
            }

            if repeats.is_empty() {
                window.repeats = None;
            }
        }
    }

    /// Returns the time until this endpoint's denials may be written again, or `None` if they may be now.
    pub(super) fn denial_backoff(&self, pod: &PodUid, limit: u32) -> Option<Duration> {
        let window = self.by_pod.get(pod)?;
        let now = unix_time(SystemTime::now());
        let is_exhausted = window.second == now.as_secs() && window.denials >= limit;
        is_exhausted.then(|| Duration::from_secs(1).saturating_sub(Duration::from_nanos(now.subsec_nanos().into())))
    }

    /// Returns how long the endpoint's next call must wait under its byte budget, which all threads share.
    pub(super) fn budget_delay(
        &self,
        endpoint: &EndpointSpec,
        source: Source,
        path: &str,
        budgets: &AuditBudgets,
    ) -> Duration {
        let Some(window) = self.by_pod.get(&endpoint.pod_uid) else {
            return budgets.delay(&budgets.for_endpoint(endpoint), source);
        };

        let delay = budgets.delay(&window.budget, source);
        match &window.repeats {
            Some(repeats) if !delay.is_zero() && repeats.expects_repeat(source, path) => {
                delay.saturating_sub(REPEAT_OVERDRAFT)
            }
            _ => delay,
        }
    }

    /// Returns whether the endpoint's records fill its share of the backlog, which all threads share.
    pub(super) fn is_backlogged(&self, endpoint: &EndpointSpec, log: &AuditLog, budgets: &AuditBudgets) -> bool {
        match self.by_pod.get(&endpoint.pod_uid) {
            Some(window) => log.is_backlogged(&window.budget.backlog),
            None => log.is_backlogged(&budgets.for_endpoint(endpoint).backlog),
        }
    }

    /// Takes the counts accumulated since the last call, and evicts idle endpoints.
    pub(super) fn take_suppressed(&mut self) -> Vec<Suppressed> {
        let now = unix_time(SystemTime::now()).as_secs();
        self.by_pod.retain(|_, window| window.second.abs_diff(now) <= 1 || window.repeats.is_some());
        std::mem::take(&mut self.suppressed)
    }
}

impl EndpointWindow {
    fn advance(&mut self, time: SystemTime) {
        let second = unix_time(time).as_secs();
        if self.second != second {
            self.second = second;
            self.denials = 0;
        }
    }

    fn write_denial(&mut self, event: &AuditEvent, writer: &mut RecordWriter<'_>) {
        let bytes = writer.write(event, &self.budget);
        let weight = u32::try_from(bytes.div_ceil(BYTES_PER_DENIAL)).unwrap_or(u32::MAX);
        self.denials = self.denials.saturating_add(weight);
        writer.budgets.charge_denial(&self.budget, bytes);
    }

    fn write_call(&mut self, event: &AuditEvent, writer: &mut RecordWriter<'_>) {
        let is_spent = self.budget.is_spent();
        if !is_spent && self.repeats.is_none() {
            writer.write_charged(event, &self.budget);
            return;
        }

        // The table outlives the connection that happens to update it.
        memory::uncharged(|| self.write_unless_repeated(event, is_spent, writer));
    }

    fn write_unless_repeated(&mut self, event: &AuditEvent, is_spent: bool, writer: &mut RecordWriter<'_>) {
        let repeats = self.repeats.get_or_insert_default();
        if is_spent && repeats.try_absorb(event, writer.now) {
            return;
        }

        if let Some(open) = repeats.take_deferred_open(event) {
            writer.write_charged(&open, &self.budget);
        }

        let bytes = writer.write_charged(event, &self.budget);
        if is_spent {
            repeats.remember(event, bytes, writer.now);
        }
    }
}

fn is_suppressible(event: &AuditEvent) -> bool {
    match event.kind {
        RecordKind::Connection => event.verdict == Verdict::Deny || (event.verdict != Verdict::Error && !event.served),
        RecordKind::Request => event.verdict == Verdict::Deny && !event.follows_open,
        // Never suppressed, since every `open` record needs its `close`.
        RecordKind::Open | RecordKind::Close | RecordKind::Lost | RecordKind::Summary => false,
    }
}

fn unix_time(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use nova_daemon::audit::LogLimits;

    use super::*;
    use crate::audit::repeats::tests::request;
    use crate::audit::sink::AUDIT_LOG;

    #[test]
    fn repeats_have_limited_overdraft() {
        let log = AuditLog::open(Path::new("/dev/null"), AUDIT_LOG).unwrap();
        let budgets = AuditBudgets::new(Some(3_600_000), LogLimits::default(), log.health());
        let mut records = RecordBuffer::default();
        let now = Instant::now();
        let mut writer =
            RecordWriter { log: &log, records: &mut records, budgets: &budgets, now, immediate: false, required: true };

        let event = request("/a");
        let budget = budgets.for_endpoint(&event.endpoint);
        budgets.charge(&budget, Source::GUEST, 3_655_000, now);

        let mut control = FloodControl::default();
        control.write(&event, 1, &mut writer);
        control.write(&event, 1, &mut writer);

        let waits = |path| !control.budget_delay(&event.endpoint, Source::GUEST, path, &budgets).is_zero();
        assert!(!waits("/a"));
        assert!(waits("/b"));

        budgets.charge(&budget, Source::GUEST, 100_000, now);
        assert!(waits("/a"));
    }
}
