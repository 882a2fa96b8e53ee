//! The control protocol rules that are observable from the supervisor's side, and their results.

use std::collections::BTreeMap;

use serde::Serialize;
use strum::VariantArray;

/// A protocol rule that node agents must follow, in pod lifecycle order. `docs/reference/control-protocol.md`
/// describes each one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, VariantArray)]
#[serde(rename_all = "snake_case")]
pub enum Rule {
    SnapshotFirst,
    RevisionsIncrease,
    EpochMonotonic,
    StreamStaysOpen,
    LiveSlots,
    NoDuplicates,
    ValidEndpoints,
    ValidAddresses,
    EndpointIsolation,
    ReadyAfterHealthy,
    StateMonotonic,
    ImmutableFields,
    GenerationsIncrease,
    UniqueTokens,
    StableOnReconnect,
    DrainBeforeRemoval,
    RemovedWhenDrained,
    IpCooldown,
}

impl Rule {
    /// Returns the rule's title, the remedy for a violation, and the action that exercises the rule.
    fn text(self) -> (&'static str, &'static str, &'static str) {
        const PLACE_POD: &str = "place a pod";
        const RESTART_POD: &str = "restart a pod";
        const REMOVE_POD: &str = "remove a pod";

        match self {
            Self::SnapshotFirst => (
                "a stream begins with a snapshot",
                "send a snapshot of all endpoints first, even if it is empty",
                "connect",
            ),
            Self::RevisionsIncrease => (
                "revisions increase within a stream, or stay 0",
                "increment the revision on every table change and send it with the update",
                PLACE_POD,
            ),
            Self::EpochMonotonic => (
                "the epoch never decreases",
                "persist the epoch or derive it from the agent's start time; increase it when generations are reset",
                "connect",
            ),
            Self::StreamStaysOpen => (
                "the agent never closes a stream",
                "keep the stream open until the supervisor closes it, and accept every kind of acknowledgement",
                "use --scenario lost-stream or restart",
            ),
            Self::LiveSlots => (
                "live_slots is the number of connected supervisors, or 0",
                "send all supervisors a snapshot when one connects or disconnects, since they divide limits \
                 by this count",
                PLACE_POD,
            ),
            Self::NoDuplicates => {
                ("nothing is sent twice", "send an endpoint only when it changes, and its removal only once", PLACE_POD)
            }
            Self::ValidEndpoints => (
                "endpoints are valid",
                "correct the field; a supervisor would respond REJECTED with this reason",
                PLACE_POD,
            ),
            Self::ValidAddresses => (
                "the address table is announced and valid",
                "set sends_addresses in the snapshot, and begins_table and ends_table around the whole table; correct \
                 any entry that is named",
                "connect",
            ),
            Self::EndpointIsolation => (
                "a supervisor receives only its own endpoints",
                "send dedicated endpoints to the supervisor of their workload, and shared ones to all others",
                PLACE_POD,
            ),
            Self::ReadyAfterHealthy => (
                "READY comes after HEALTHY",
                "set READY only after a supervisor reports HEALTHY for this generation, meaning that it has \
                 reached the app and has its SVID",
                PLACE_POD,
            ),
            Self::StateMonotonic => (
                "states only advance within a generation",
                "increment the generation to start over",
                "place a pod, and wait until it is READY",
            ),
            Self::ImmutableFields => (
                "identity, address, image and guest are immutable within a generation",
                "drain the pod, then send the change with a higher generation",
                "place a pod, and wait until it is READY",
            ),
            Self::GenerationsIncrease => (
                "a restart increments the generation",
                "count the boots of each pod and persist the count",
                RESTART_POD,
            ),
            Self::UniqueTokens => (
                "every boot has a unique token",
                "generate 16 random bytes for each boot and pass them to the guest and the supervisor",
                RESTART_POD,
            ),
            Self::StableOnReconnect => (
                "a reconnect does not change endpoints",
                "leave pods unchanged when a supervisor disconnects or reconnects",
                "use --scenario lost-stream or restart while a pod is placed",
            ),
            Self::DrainBeforeRemoval => (
                "DRAINING comes before removal",
                "set DRAINING first, since removal aborts connections immediately",
                REMOVE_POD,
            ),
            Self::RemovedWhenDrained => (
                "removal waits for DRAINED",
                "remove the endpoint once every connected supervisor reports DRAINED or the drain timeout expires",
                REMOVE_POD,
            ),
            Self::IpCooldown => (
                "an address has a cooldown before reuse",
                "delay reuse of the address after removal, since callers of the old pod may still dial it",
                "remove a pod, then place another one on its address",
            ),
        }
    }
}

/// The first violation of each exercised rule, or `None` if it has always held.
#[derive(Debug, Default)]
pub(crate) struct RuleResults(BTreeMap<Rule, Option<String>>);

impl RuleResults {
    /// Records that `rule` was exercised, with its violation if any. Only the first violation is kept.
    pub(crate) fn record(&mut self, rule: Rule, violation: Option<String>) {
        let first_violation = self.0.entry(rule).or_default();
        if first_violation.is_none() {
            *first_violation = violation;
        }
    }

    /// Returns whether every rule has been exercised at least once.
    pub(crate) fn is_complete(&self) -> bool {
        self.0.len() == Rule::VARIANTS.len()
    }

    pub(crate) fn has_violation(&self) -> bool {
        self.0.values().any(Option::is_some)
    }

    pub(crate) fn verdicts(&self) -> Vec<Verdict> {
        Rule::VARIANTS.iter().map(|rule| self.verdict(*rule)).collect()
    }

    fn verdict(&self, rule: Rule) -> Verdict {
        let (title, remedy, trigger) = rule.text();
        let (outcome, observed, remedy) = match self.0.get(&rule) {
            None => (Outcome::NotExercised, String::new(), trigger),
            Some(None) => (Outcome::Passed, String::new(), ""),
            Some(Some(observed)) => (Outcome::Failed, observed.clone(), remedy),
        };
        Verdict { rule, title, outcome, observed, remedy }
    }
}

/// The result for one rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The rule was exercised and always held.
    Passed,
    /// The rule was violated at least once.
    Failed,
    NotExercised,
}

/// The report entry for one rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Verdict {
    pub rule: Rule,
    /// Human-readable statement of the rule.
    pub title: &'static str,
    pub outcome: Outcome,
    /// Description of the first violation, or empty.
    pub observed: String,
    /// How to fix the agent, or how to exercise the rule if it was not exercised.
    pub remedy: &'static str,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_every_rule() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/control-protocol.md");
        let page = std::fs::read_to_string(page).unwrap();
        for rule in Rule::VARIANTS {
            let name = serde_json::to_value(rule).unwrap();
            let name = name.as_str().unwrap();
            assert!(page.contains(&format!("| `{name}` |")), "{name} is not in docs/reference/control-protocol.md");
        }
    }
}
