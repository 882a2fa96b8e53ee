//! Traffic metrics, updated when a record completes even if it is not written to the log.

use std::collections::HashMap;
use std::fmt::Display;
use std::ops::AddAssign;
use std::time::Duration;

use nova_audit::{Direction, Reason, RecordKind, Verdict};
use nova_daemon::metrics::{Buckets, DecisionLatency, Histogram, MetricsSnapshot, WorkloadCounters};
use nova_proto::ids::WorkloadKey;

use super::budget::BudgetEffect;
use super::event::AuditEvent;
use crate::endpoint::EndpointSpec;
use crate::limits::memory;

/// From a call to a local app to a slow download.
const REQUEST_BUCKETS: Buckets = Buckets([
    1_000, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000, 10_000_000, 60_000_000,
]);

/// Counters of decisions and completed records. Their memory is not charged to the connection that happens to update
/// them first. Workloads are keyed by SPIFFE ID, which is unique across tenants and needs no allocation.
#[derive(Default)]
pub(super) struct TrafficCounters {
    records: WorkloadCounters<CounterKey, Totals>,
    /// Separate from `records`, so that allowed calls do not pay for hashing the rule.
    denials: WorkloadCounters<(CounterKey, String), u64>,
    budget_effects: WorkloadCounters<BudgetEffect, u64>,
    decisions: DecisionLatency,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct CounterKey {
    kind: RecordKind,
    direction: Direction,
    verdict: Verdict,
    reason: Reason,
}

#[derive(Default)]
struct Totals {
    records: u64,
    bytes_in: u64,
    bytes_out: u64,
    request_latency: Histogram,
}

impl AddAssign<&Self> for Totals {
    fn add_assign(&mut self, other: &Self) {
        self.records += other.records;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
        self.request_latency += &other.request_latency;
    }
}

impl TrafficCounters {
    pub(super) fn count(&self, event: &AuditEvent) {
        let AuditEvent { kind, direction, verdict, reason, .. } = *event;
        let workload = event.endpoint.workload.spiffe_id.as_str();
        let key = CounterKey { kind, direction, verdict, reason };

        // Denials are throttled on purpose, and pings have no method.
        let is_timed = kind == RecordKind::Request && verdict != Verdict::Deny && !event.method.is_empty();
        memory::uncharged(|| {
            self.records.update(workload, key, |totals| {
                totals.records += 1;
                totals.bytes_in += event.bytes_in;
                totals.bytes_out += event.bytes_out;
                if is_timed {
                    totals.request_latency.observe(&REQUEST_BUCKETS, Duration::from_micros(event.duration_us));
                }
            });
            if matches!(verdict, Verdict::Deny | Verdict::WouldDeny) {
                // The kind is not a label of this metric.
                let key = CounterKey { kind: RecordKind::Request, ..key };
                self.denials.update(workload, (key, event.rule.to_string()), |count| *count += 1);
            }
        });
    }

    pub(super) fn count_budget_effect(&self, endpoint: &EndpointSpec, effect: BudgetEffect, calls: u64) {
        let workload = endpoint.workload.spiffe_id.as_str();
        memory::uncharged(|| self.budget_effects.update(workload, effect, |count| *count += calls));
    }

    pub(super) fn observe_decision(&self, duration: Duration) {
        memory::uncharged(|| self.decisions.observe(duration));
    }

    /// Adds the counters of `workloads`, given by SPIFFE ID, to `snapshot`.
    pub(super) fn measure(&self, snapshot: &mut MetricsSnapshot, workloads: &HashMap<String, WorkloadKey>) {
        let is_known = |id: &str| workloads.contains_key(id);
        let mut budget_effects = self.budget_effects.sum(is_known);

        for (id, counts) in self.records.sum(is_known) {
            let WorkloadKey { tenant, name: workload } = &workloads[&*id];
            let effects = budget_effects.remove(&id).unwrap_or_default();
            measure_budget_effects(snapshot, &[("workload", workload), ("tenant", tenant)], &effects);

            for (key, totals) in &counts {
                let Some((name, help)) = metric_family(key.kind) else { continue };
                let direction = key.direction.as_str();

                let verdict = key.verdict.as_str();
                let reason = key.reason.as_str();
                let labels: [(&str, &dyn Display); 5] = [
                    ("workload", workload),
                    ("tenant", tenant),
                    ("direction", &direction),
                    ("verdict", &verdict),
                    ("reason", &reason),
                ];
                snapshot.counter(name, help, &labels, totals.records);
            }

            for direction in [Direction::Ingress, Direction::Egress] {
                let mut combined = Totals::default();
                for (_, totals) in counts.iter().filter(|(key, _)| key.direction == direction) {
                    combined += totals;
                }

                combined.measure(
                    snapshot,
                    &[("workload", workload), ("tenant", tenant), ("direction", &direction.as_str())],
                );
            }
        }

        for (id, counts) in self.denials.sum(is_known) {
            let WorkloadKey { tenant, name: workload } = &workloads[&*id];
            for ((key, rule), count) in counts {
                let labels: [(&str, &dyn Display); 6] = [
                    ("workload", workload),
                    ("tenant", tenant),
                    ("direction", &key.direction.as_str()),
                    ("verdict", &key.verdict.as_str()),
                    ("reason", &key.reason.as_str()),
                    ("rule", &rule),
                ];

                let help = "Denials, including those of rules in audit mode.";
                snapshot.counter("nova_denials_total", help, &labels, count);
            }
        }

        let help = "Time taken by policy decisions, including cached ones.";
        self.decisions.collect_metrics(snapshot, "nova_decision_duration_seconds", help);
    }
}

impl Totals {
    fn measure(&self, snapshot: &mut MetricsSnapshot, labels: &[(&str, &dyn Display)]) {
        snapshot.counter("nova_received_bytes_total", "Payload bytes received from callers.", labels, self.bytes_in);
        snapshot.counter("nova_sent_bytes_total", "Payload bytes sent to callers.", labels, self.bytes_out);
        if self.request_latency.count() > 0 {
            let help = "Time from the head of an allowed HTTP request to the end of its response.";
            snapshot.histogram("nova_request_duration_seconds", help, labels, &REQUEST_BUCKETS, &self.request_latency);
        }
    }
}

fn measure_budget_effects(
    snapshot: &mut MetricsSnapshot,
    labels: &[(&str, &dyn Display)],
    counts: &HashMap<BudgetEffect, u64>,
) {
    let summarized = counts.get(&BudgetEffect::Summarized).copied().unwrap_or(0);
    let help = "Repeated allowed calls that were counted in a summary instead of logged.";
    snapshot.counter("nova_audit_summarized_total", help, labels, summarized);

    let throttled = counts.get(&BudgetEffect::Throttled).copied().unwrap_or(0);
    snapshot.counter("nova_audit_throttled_total", "Calls that waited for the audit budget.", labels, throttled);
}

fn metric_family(kind: RecordKind) -> Option<(&'static str, &'static str)> {
    match kind {
        RecordKind::Connection => Some(("nova_connections_total", "Completed connections.")),
        RecordKind::Request => Some(("nova_requests_total", "Completed HTTP requests, pings and DNS lookups.")),
        RecordKind::Close => Some(("nova_streams_total", "Completed byte streams and UDP flows.")),
        // These records do not complete anything that this process served.
        RecordKind::Open | RecordKind::Lost | RecordKind::Summary => None,
    }
}
