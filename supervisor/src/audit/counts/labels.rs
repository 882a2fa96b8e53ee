//! The labels of traffic metrics. Each is an enum, or is checked against the node's endpoints and policy.

use std::collections::{BTreeSet, HashMap};

use nova_audit::{
    Direction, GrpcStatus, Reason, RecordKind, RequestEnd, RequestResult, StatusClass, TOKEN_RULE, Verdict,
};
use nova_engine::data::AUDIT_RULE;
use nova_proto::ids::WorkloadKey;

use crate::audit::event::AuditEvent;

/// The label of a rule that is not in the active bundle. No rule's ID starts with `@`.
pub(super) const OTHER_RULE: &str = "@other";

/// The workloads and rules that may have series.
pub(crate) struct LabelScope<'a> {
    /// The workloads that have an endpoint, by SPIFFE ID.
    pub(crate) workloads: HashMap<String, WorkloadKey>,
    /// The IDs of the active bundle's rules.
    pub(crate) rules: BTreeSet<&'a str>,
}

/// The labels of a call, other than its workload and rule.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct CallLabels {
    pub(super) kind: RecordKind,
    pub(super) decision: DecisionLabels,
    pub(super) status: StatusLabels,
    pub(super) result: Option<RequestResult>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct DecisionLabels {
    pub(super) direction: Direction,
    pub(super) verdict: Verdict,
    pub(super) reason: Reason,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct StatusLabels {
    http: Option<StatusClass>,
    grpc: Option<GrpcStatus>,
}

impl LabelScope<'_> {
    pub(super) fn has_rule(&self, rule: &str) -> bool {
        matches!(rule, "" | AUDIT_RULE | TOKEN_RULE | OTHER_RULE) || self.rules.contains(rule)
    }

    /// Returns the label for a decision's rule ID. The rule may have been removed during the call, and a bundle's own
    /// Rego can return any text, including a part of the request.
    pub(super) fn rule_label<'r>(&self, rule: &'r str) -> &'r str {
        if self.has_rule(rule) { rule } else { OTHER_RULE }
    }
}

impl CallLabels {
    pub(super) fn new(event: &AuditEvent) -> Self {
        let AuditEvent { kind, direction, verdict, reason, status, grpc_status, close, .. } = *event;
        let end = RequestEnd { verdict, reason, status, grpc_status, close };

        Self {
            kind,
            decision: DecisionLabels { direction, verdict, reason },
            status: StatusLabels { http: status.map(StatusClass::of), grpc: grpc_status.map(GrpcStatus::from_code) },
            result: if event.is_decided_request() { end.result() } else { None },
        }
    }
}

impl DecisionLabels {
    pub(super) fn pairs(self) -> [(&'static str, &'static str); 3] {
        [("direction", self.direction.as_str()), ("verdict", self.verdict.as_str()), ("reason", self.reason.as_str())]
    }
}

impl StatusLabels {
    pub(super) fn pairs(self) -> [(&'static str, &'static str); 2] {
        let http = self.http.map_or("", StatusClass::as_str);
        let grpc = self.grpc.map_or("", GrpcStatus::as_str);
        [("status", http), ("grpc_status", grpc)]
    }
}
