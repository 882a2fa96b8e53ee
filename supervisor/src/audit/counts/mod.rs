//! Traffic metrics, updated when a record completes even if it is not written to the log.
//!
//! Each thread counts the calls since the last merge. A merge moves those counts to the exported totals, and checks
//! their workloads and rules against a [`LabelScope`], so that requests do not pay for that check.

mod labels;
#[cfg(test)]
mod tests;
mod totals;

use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;
use std::time::Duration;

use compact_str::CompactString;
use nova_daemon::metrics::{Buckets, DecisionLatency, Histogram, MetricsSnapshot, WorkloadCounters};
use nova_proto::ids::WorkloadKey;

pub(crate) use self::labels::LabelScope;
use self::labels::{CallLabels, OTHER_RULE};
use self::totals::WorkloadTotals;
use super::budget::BudgetEffect;
use super::event::AuditEvent;
use crate::endpoint::EndpointSpec;
use crate::limits::memory;
use crate::sync::lock;

/// From a call to a local app to a slow download.
const REQUEST_BUCKETS: Buckets = Buckets([
    1_000, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000, 10_000_000, 60_000_000,
]);

/// Limits a thread's memory between merges, in case a bundle's own Rego derives rule IDs from requests.
const MAX_UNMERGED_RULES: usize = 1024;
/// Limits a tenant's combinations of workload, rule and other labels. These take about 1 MiB of the admin socket's
/// response, and a response above 8 MiB would hide the metrics of all tenants.
const MAX_OUTCOMES_PER_TENANT: usize = 2000;

/// Counters of decisions and completed records. Their memory is not charged to the connection that happens to update
/// them first. Threads key workloads by SPIFFE ID, which is unique across tenants and needs no allocation.
#[derive(Default)]
pub(super) struct TrafficCounters {
    calls: WorkloadCounters<CallLabels, CountsByRule>,
    budget_effects: WorkloadCounters<BudgetEffect, u64>,
    decisions: DecisionLatency,
    totals: Mutex<HashMap<WorkloadKey, WorkloadTotals>>,
}

/// Counts by rule ID. The ID is not in [`CallLabels`], so that a call neither copies nor hashes it.
#[derive(Default)]
struct CountsByRule(BTreeMap<CompactString, Counts>);

#[derive(Default)]
struct Counts {
    calls: u64,
    bytes_in: u64,
    bytes_out: u64,
    latency: Histogram,
}

impl TrafficCounters {
    pub(super) fn count(&self, event: &AuditEvent) {
        let workload = event.endpoint.workload.spiffe_id.as_str();
        let labels = CallLabels::new(event);

        memory::uncharged(|| self.calls.update(workload, labels, |by_rule| by_rule.add(event)));
    }

    pub(super) fn count_budget_effect(&self, endpoint: &EndpointSpec, effect: BudgetEffect, calls: u64) {
        let workload = endpoint.workload.spiffe_id.as_str();
        memory::uncharged(|| self.budget_effects.update(workload, effect, |count| *count += calls));
    }

    pub(super) fn observe_decision(&self, duration: Duration) {
        memory::uncharged(|| self.decisions.observe(duration));
    }

    /// Moves the threads' counts to the totals, and removes the series that are no longer in `scope`.
    pub(super) fn merge(&self, scope: &LabelScope<'_>) {
        let mut totals = lock(&self.totals);
        let mut previous = std::mem::take(&mut *totals);
        let mut outcomes_by_tenant: HashMap<_, usize> = HashMap::new();
        for workload in scope.workloads.values() {
            let Some(mut kept) = previous.remove(workload) else { continue };
            kept.retain_rules(scope);
            *outcomes_by_tenant.entry(&workload.tenant).or_default() += kept.rule_outcomes(scope);
            totals.insert(workload.clone(), kept);
        }

        self.calls.drain(|spiffe_id, labels, by_rule| {
            let Some(workload) = scope.workloads.get(spiffe_id) else { return };
            let totals = totals.entry(workload.clone()).or_default();
            let outcomes = outcomes_by_tenant.entry(&workload.tenant).or_default();

            for (rule, counts) in &by_rule.0 {
                let is_new = scope.rules.contains(rule.as_str()) && !totals.has_outcome(labels, rule);
                if is_new && *outcomes >= MAX_OUTCOMES_PER_TENANT {
                    totals.add(labels, OTHER_RULE, counts);
                    continue;
                }

                *outcomes += usize::from(is_new);
                totals.add(labels, scope.rule_label(rule), counts);
            }
        });

        self.budget_effects.drain(|spiffe_id, effect, calls| {
            let Some(workload) = scope.workloads.get(spiffe_id) else { return };
            totals.entry(workload.clone()).or_default().add_budget_effect(effect, calls);
        });
    }

    /// Adds the totals as of the last merge to `snapshot`.
    pub(super) fn measure(&self, snapshot: &mut MetricsSnapshot) {
        for (workload, totals) in lock(&self.totals).iter() {
            totals.measure(snapshot, workload);
        }

        let help = "Time taken by policy decisions, including cached ones.";
        self.decisions.collect_metrics(snapshot, "nova_decision_duration_seconds", help);
    }
}

impl CountsByRule {
    fn add(&mut self, event: &AuditEvent) {
        if let Some(counts) = self.0.get_mut(&event.rule) {
            return counts.add(event);
        }

        let has_room = self.0.len() < MAX_UNMERGED_RULES;
        let rule = if has_room { event.rule.as_str() } else { OTHER_RULE };
        self.0.entry(rule.into()).or_default().add(event);
    }
}

impl Counts {
    fn add(&mut self, event: &AuditEvent) {
        self.calls += 1;
        self.bytes_in += event.bytes_in;
        self.bytes_out += event.bytes_out;
        self.latency.observe(&REQUEST_BUCKETS, Duration::from_micros(event.duration_us));
    }
}
