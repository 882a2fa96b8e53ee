use std::sync::Arc;

use nova_audit::{Direction, Reason, RecordKind, Verdict};

use super::*;
use crate::endpoint::table::tests::spec;

fn request(rule: &str) -> AuditEvent {
    AuditEvent {
        rule: rule.into(),
        verdict: Verdict::Allow,
        reason: Reason::Rule,
        bytes_out: 10,
        ..AuditEvent::new(RecordKind::Request, Direction::Ingress, &Arc::new(spec()))
    }
}

fn scrape(counters: &TrafficCounters, rules: &[&str]) -> String {
    let workload = spec().workload;
    let workloads = HashMap::from([(workload.spiffe_id.to_string(), workload.key())]);
    counters.merge(&LabelScope { workloads, rules: rules.iter().copied().collect() });

    let mut snapshot = MetricsSnapshot::default();
    counters.measure(&mut snapshot);
    snapshot.encode()
}

#[test]
fn unknown_rule_is_no_label() {
    let counters = TrafficCounters::default();
    counters.count(&request("/chosen/1"));
    counters.count(&request("/chosen/2"));

    let metrics = scrape(&counters, &["known"]);
    assert!(!metrics.contains("chosen"), "{metrics}");
    assert!(metrics.contains(r#"rule="@other",status="",grpc_status="",result=""} 2"#), "{metrics}");
}

#[test]
fn limits_unmerged_rules() {
    let mut by_rule = CountsByRule::default();
    for number in 0..MAX_UNMERGED_RULES + 10 {
        by_rule.add(&request(&number.to_string()));
    }

    assert_eq!(by_rule.0.len(), MAX_UNMERGED_RULES + 1);
    assert_eq!(by_rule.0[OTHER_RULE].calls, 10);
}

#[test]
fn limits_series_of_tenant() {
    let rules: Vec<String> = (0..MAX_OUTCOMES_PER_TENANT + 10).map(|number| format!("r{number}")).collect();
    let rules: Vec<&str> = rules.iter().map(String::as_str).collect();

    let counters = TrafficCounters::default();
    for batch in rules.chunks(MAX_UNMERGED_RULES) {
        for rule in batch {
            counters.count(&request(rule));
        }
        scrape(&counters, &rules);
    }
    counters.count(&request("r0"));

    let metrics = scrape(&counters, &rules);
    assert_eq!(metrics.matches(r#"rule="r"#).count(), MAX_OUTCOMES_PER_TENANT);
    assert!(metrics.contains(r#"rule="@other",status="",grpc_status="",result=""} 10"#));
    assert!(metrics.contains(r#"rule="r0",status="",grpc_status="",result=""} 2"#));
}

/// Prometheus would take a decrease for a restart, and a transfer to another series for a burst.
#[test]
fn removing_rule_changes_no_other_series() {
    let counters = TrafficCounters::default();
    counters.count(&request("kept"));
    counters.count(&request("removed"));
    counters.count(&AuditEvent { kind: RecordKind::Close, ..request("kept") });
    counters.count(&AuditEvent { kind: RecordKind::Close, ..request("removed") });

    let before = scrape(&counters, &["kept", "removed"]);
    let (removed, others): (Vec<_>, Vec<_>) = before.lines().partition(|line| line.contains("removed"));
    assert_eq!(removed.len(), 2);

    let after = scrape(&counters, &["kept"]);
    assert_eq!(Vec::from_iter(after.lines()), others);
}
