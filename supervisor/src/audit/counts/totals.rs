//! The exported series of one workload.

use std::collections::{HashMap, HashSet};
use std::fmt::Display;

use compact_str::CompactString;
use nova_audit::{Direction, RecordKind, RequestResult, Verdict};
use nova_daemon::metrics::{Histogram, MetricsSnapshot};
use nova_proto::ids::WorkloadKey;

use super::labels::{CallLabels, DecisionLabels, LabelScope, StatusLabels};
use super::{Counts, REQUEST_BUCKETS};
use crate::audit::budget::BudgetEffect;

/// Groups of label names and values, in the order in which they are exported.
type LabelGroups<'a> = &'a [&'a [(&'a str, &'a str)]];

/// A workload's counters. Those without a `rule` label are stored apart, so that removing a rule does not lower them.
#[derive(Default)]
pub(super) struct WorkloadTotals {
    connections: HashMap<DecisionLabels, u64>,
    ingress: PayloadBytes,
    egress: PayloadBytes,
    summarized: u64,
    throttled: u64,
    rules: HashMap<CompactString, RuleTotals>,
}

#[derive(Default)]
struct PayloadBytes {
    received: u64,
    sent: u64,
}

#[derive(Default)]
struct RuleTotals {
    /// Each of these has added at most three series.
    outcomes: HashSet<CallLabels>,
    requests: HashMap<CallLabels, u64>,
    streams: HashMap<DecisionLabels, u64>,
    denials: HashMap<DecisionLabels, u64>,
    latency: HashMap<(Direction, StatusLabels), Histogram>,
}

/// Adds series to a snapshot, with the labels of one workload.
struct SeriesWriter<'a> {
    snapshot: &'a mut MetricsSnapshot,
    workload: &'a WorkloadKey,
}

impl WorkloadTotals {
    pub(super) fn add(&mut self, labels: CallLabels, rule: &str, counts: &Counts) {
        let decision = labels.decision;
        let rule_totals = self.rules.entry(rule.into()).or_default();
        rule_totals.outcomes.insert(labels);

        match labels.kind {
            RecordKind::Connection => *self.connections.entry(decision).or_default() += counts.calls,
            RecordKind::Close => *rule_totals.streams.entry(decision).or_default() += counts.calls,
            RecordKind::Request => rule_totals.add_requests(labels, counts),
            // A WebSocket handshake. Its `close` record has the bytes, and repeats the verdict.
            RecordKind::Open => {
                return rule_totals.add_requests(CallLabels { kind: RecordKind::Request, ..labels }, counts);
            }
            // These records do not complete anything that this process served.
            RecordKind::Lost | RecordKind::Summary => return,
        }

        if matches!(decision.verdict, Verdict::Deny | Verdict::WouldDeny) {
            *rule_totals.denials.entry(decision).or_default() += counts.calls;
        }

        let bytes = match decision.direction {
            Direction::Ingress => &mut self.ingress,
            Direction::Egress => &mut self.egress,
        };
        bytes.received += counts.bytes_in;
        bytes.sent += counts.bytes_out;
    }

    pub(super) fn has_outcome(&self, labels: CallLabels, rule: &str) -> bool {
        self.rules.get(rule).is_some_and(|totals| totals.outcomes.contains(&labels))
    }

    /// Returns the number of outcomes that have been counted under the bundle's rules.
    pub(super) fn rule_outcomes(&self, scope: &LabelScope<'_>) -> usize {
        let rules = self.rules.iter().filter(|(rule, _)| scope.rules.contains(rule.as_str()));
        rules.map(|(_, totals)| totals.outcomes.len()).sum()
    }

    pub(super) fn add_budget_effect(&mut self, effect: BudgetEffect, calls: u64) {
        match effect {
            BudgetEffect::Summarized => self.summarized += calls,
            BudgetEffect::Throttled => self.throttled += calls,
        }
    }

    pub(super) fn retain_rules(&mut self, scope: &LabelScope<'_>) {
        self.rules.retain(|rule, _| scope.has_rule(rule));
    }

    pub(super) fn measure(&self, snapshot: &mut MetricsSnapshot, workload: &WorkloadKey) {
        let mut series = SeriesWriter { snapshot, workload };

        for (decision, count) in &self.connections {
            series.counter("nova_connections_total", "Completed connections.", &[&decision.pairs()], *count);
        }

        for (rule, totals) in &self.rules {
            totals.measure(&mut series, rule);
        }

        self.ingress.measure(&mut series, Direction::Ingress);
        self.egress.measure(&mut series, Direction::Egress);

        let help = "Repeated allowed calls that were counted in a summary instead of logged.";
        series.counter("nova_audit_summarized_total", help, &[], self.summarized);
        series.counter("nova_audit_throttled_total", "Calls that waited for the audit budget.", &[], self.throttled);
    }
}

impl PayloadBytes {
    fn measure(&self, series: &mut SeriesWriter<'_>, direction: Direction) {
        let labels = [("direction", direction.as_str())];
        series.counter("nova_received_bytes_total", "Payload bytes received from callers.", &[&labels], self.received);
        series.counter("nova_sent_bytes_total", "Payload bytes sent to callers.", &[&labels], self.sent);
    }
}

impl RuleTotals {
    fn add_requests(&mut self, labels: CallLabels, counts: &Counts) {
        *self.requests.entry(labels).or_default() += counts.calls;

        // Denials are throttled on purpose, so their duration says nothing about the server.
        if labels.result.is_some() {
            *self.latency.entry((labels.decision.direction, labels.status)).or_default() += &counts.latency;
        }
    }

    fn measure(&self, series: &mut SeriesWriter<'_>, rule: &str) {
        let rule = [("rule", rule)];

        let help = "Completed HTTP requests, pings and DNS lookups.";
        for (CallLabels { decision, status, result, .. }, count) in &self.requests {
            let result = [("result", result.map_or("", RequestResult::as_str))];
            series.counter("nova_requests_total", help, &[&decision.pairs(), &rule, &status.pairs(), &result], *count);
        }

        let help = "Completed byte streams and UDP flows.";
        for (decision, count) in &self.streams {
            series.counter("nova_streams_total", help, &[&decision.pairs(), &rule], *count);
        }

        let help = "Denials, including those of rules in audit mode.";
        for (decision, count) in &self.denials {
            series.counter("nova_denials_total", help, &[&decision.pairs(), &rule], *count);
        }

        let help = "Time from the head of an allowed HTTP request to the end of its response.";
        for ((direction, status), latency) in &self.latency {
            let direction = [("direction", direction.as_str())];
            series.histogram("nova_request_duration_seconds", help, &[&direction, &rule, &status.pairs()], latency);
        }
    }
}

impl SeriesWriter<'_> {
    fn counter(&mut self, name: &str, help: &str, groups: LabelGroups<'_>, value: u64) {
        self.snapshot.counter(name, help, &join_labels(self.workload, groups), value);
    }

    fn histogram(&mut self, name: &str, help: &str, groups: LabelGroups<'_>, histogram: &Histogram) {
        self.snapshot.histogram(name, help, &join_labels(self.workload, groups), &REQUEST_BUCKETS, histogram);
    }
}

fn join_labels<'a>(workload: &'a WorkloadKey, groups: LabelGroups<'a>) -> Vec<(&'a str, &'a dyn Display)> {
    let mut labels: Vec<(&str, &dyn Display)> = vec![("workload", &workload.name), ("tenant", &workload.tenant)];
    for (name, value) in groups.iter().copied().flatten() {
        labels.push((name, value));
    }

    labels
}
