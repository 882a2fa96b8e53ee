//! Counts the calls that each proposed rule allows.

use std::collections::BTreeMap;
use std::time::SystemTime;

use nova_audit::{Direction, NetworkRecord};
use serde::{Serialize, Serializer};

use crate::rules::RuleSet;

/// The use of each rule, and the period that the logs cover.
#[derive(Debug, Default, Serialize)]
pub struct Usage {
    /// The time of the oldest call.
    pub first_call: Option<Timestamp>,
    /// The time of the newest call.
    pub last_call: Option<Timestamp>,
    /// Every proposed rule, by `TENANT/ID`.
    pub rules: BTreeMap<String, RuleUsage>,
}

/// The calls of one rule. A call between two workloads counts at each end whose log was read.
#[derive(Debug, Default, Serialize)]
pub struct RuleUsage {
    /// Calls that it allowed at the caller.
    pub egress: u64,
    /// Calls that it allowed at the callee.
    pub ingress: u64,
    /// The time of the newest of them, or `None` if the rule is unused.
    pub last_used: Option<Timestamp>,
}

/// A time, which is displayed and serialized as in RFC 3339, in whole seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(SystemTime);

impl Usage {
    pub(super) fn new(rules: &RuleSet) -> Self {
        let rules = rules.rules.iter().map(|rule| (format!("{}/{}", rule.tenant, rule.entry.id), RuleUsage::default()));
        Self { rules: rules.collect(), ..Self::default() }
    }

    /// Counts the calls of `record` for the rule of its tenant with this ID, if there is one.
    pub(super) fn add(&mut self, rule: &str, record: &NetworkRecord) {
        let time = humantime::parse_rfc3339(&record.time).ok().map(Timestamp);
        self.first_call = self.first_call.into_iter().chain(time).min();
        self.last_call = self.last_call.max(time);

        let Some(usage) = self.rules.get_mut(&format!("{}/{rule}", record.tenant)) else { return };
        let calls = if record.direction == Direction::Ingress { &mut usage.ingress } else { &mut usage.egress };
        *calls = calls.saturating_add(record.count.unwrap_or(1));
        usage.last_used = usage.last_used.max(time);
    }
}

impl std::fmt::Display for Timestamp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        humantime::format_rfc3339_seconds(self.0).fmt(f)
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}
