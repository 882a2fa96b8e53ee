//! Per-thread flood control for the audit log.
//!
//! Beyond a per-second limit, denials and connections on which nothing was allowed are counted instead of written, so
//! that a flood cannot fill the disk. All other records are charged to the endpoint's budget.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use foldhash::fast::RandomState;
use nova_audit::{Direction, Reason, RecordKind, Verdict};
use nova_proto::ids::PodUid;

use super::budget::{AuditBudgets, EndpointBudget};
use super::event::AuditEvent;
use crate::endpoint::EndpointSpec;
use crate::limits::Source;

/// A denial counts once for every started multiple of this size.
const BYTES_PER_DENIAL: usize = 512;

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

/// One thread's denial counters, by endpoint.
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
}

impl FloodControl {
    /// Counts `event` and returns true if it is suppressible, and this second's `limit` or the endpoint's budget for
    /// denials is exhausted. The caller must then not write it.
    pub(super) fn try_suppress(&mut self, event: &AuditEvent, limit: u32, budgets: &AuditBudgets) -> bool {
        if !is_suppressible(event) {
            return false;
        }

        let Some(window) = self.window(event, budgets) else { return false };
        if window.denials < limit && window.budget.admits_denial() {
            return false;
        }

        // Suppressed denials also count, so that a flood is still delayed when nothing is written.
        window.denials = window.denials.saturating_add(1);

        let endpoint = Arc::clone(&event.endpoint);
        let direction = event.direction;
        let verdict = event.verdict;
        let reason = event.reason;
        merge(&mut self.suppressed, Suppressed { endpoint, direction, verdict, reason, count: 1 });
        true
    }

    /// Accounts for a record of `bytes` bytes that was written.
    pub(super) fn record_write(&mut self, event: &AuditEvent, bytes: usize, budgets: &AuditBudgets) {
        let Some(window) = self.window(event, budgets) else { return };
        if is_suppressible(event) {
            let weight = u32::try_from(bytes.div_ceil(BYTES_PER_DENIAL)).unwrap_or(u32::MAX);
            window.denials = window.denials.saturating_add(weight);
            budgets.charge_denial(&window.budget, bytes);
        } else {
            budgets.charge(&window.budget, Source::new(event.src.map(|src| src.ip())), bytes);
        }
    }

    /// Returns the window of the event's endpoint, advanced to the event's second.
    fn window(&mut self, event: &AuditEvent, budgets: &AuditBudgets) -> Option<&mut EndpointWindow> {
        let second = unix_time(event.time).as_secs();
        let pod = &event.endpoint.pod_uid;
        if !self.by_pod.contains_key(pod) {
            let window = EndpointWindow { second, denials: 0, budget: budgets.for_endpoint(&event.endpoint) };
            self.by_pod.insert(pod.clone(), window);
        }

        let window = self.by_pod.get_mut(pod)?;
        if window.second != second {
            window.second = second;
            window.denials = 0;
        }

        Some(window)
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
        client_addr: Option<SocketAddr>,
        budgets: &AuditBudgets,
    ) -> Duration {
        let source = Source::new(client_addr.map(|addr| addr.ip()));
        match self.by_pod.get(&endpoint.pod_uid) {
            Some(window) => budgets.delay(&window.budget, source),
            None => budgets.delay(&budgets.for_endpoint(endpoint), source),
        }
    }

    /// Takes the counts accumulated since the last call, and evicts idle endpoints.
    pub(super) fn take_suppressed(&mut self) -> Vec<Suppressed> {
        let now = unix_time(SystemTime::now()).as_secs();
        self.by_pod.retain(|_, window| window.second.abs_diff(now) <= 1);
        std::mem::take(&mut self.suppressed)
    }
}

fn is_suppressible(event: &AuditEvent) -> bool {
    match event.kind {
        RecordKind::Connection => event.verdict == Verdict::Deny || (event.verdict != Verdict::Error && !event.served),
        RecordKind::Request => event.verdict == Verdict::Deny,
        // Never suppressed, since every `open` record needs its `close`.
        RecordKind::Open | RecordKind::Close | RecordKind::Lost | RecordKind::Summary => false,
    }
}

fn unix_time(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}
