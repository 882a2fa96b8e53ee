//! The rules of the control protocol that can be seen from the supervisor's side, and what was seen of each.

use std::collections::BTreeMap;

use serde::Serialize;

/// A rule for node agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Rule {
    /// A stream begins with a snapshot.
    SnapshotFirst,
    /// Revisions grow within a stream.
    RevisionsGrow,
    /// The epoch never goes back.
    EpochStays,
    /// The agent ends no stream.
    StreamStays,
    /// `live_slots` is the number of connected supervisors.
    LiveSlots,
    /// Nothing is sent twice.
    NothingTwice,
    /// Endpoints have what a supervisor needs.
    WholeEndpoints,
    /// Every supervisor hears of its own endpoints alone.
    OwnEndpoints,
    /// READY comes after HEALTHY.
    ReadyAfterHealthy,
    /// READY never becomes PENDING again, nor DRAINING anything else.
    StateGoesForward,
    /// What makes an endpoint stays within a generation.
    FixedInGeneration,
    /// A restart raises the generation.
    GenerationsGrow,
    /// Every boot has a token of its own.
    FreshTokens,
    /// A reconnect changes no endpoint.
    UntouchedByReconnect,
    /// DRAINING comes before the removal.
    DrainingFirst,
    /// The removal waits for DRAINED, or for the drain time.
    RemovedWhenDrained,
    /// An address has one pod at a time, and rests between two.
    AddressRests,
}

/// What a rule says, what to do in an agent that breaks it, and how to bring about what it is about.
struct RuleText {
    title: &'static str,
    remedy: &'static str,
    trigger: &'static str,
}

const fn rule_text(title: &'static str, remedy: &'static str, trigger: &'static str) -> RuleText {
    RuleText { title, remedy, trigger }
}

impl Rule {
    /// All of them, in the order of a pod's life.
    pub const ALL: [Self; 17] = [
        Self::SnapshotFirst,
        Self::RevisionsGrow,
        Self::EpochStays,
        Self::StreamStays,
        Self::LiveSlots,
        Self::NothingTwice,
        Self::WholeEndpoints,
        Self::OwnEndpoints,
        Self::ReadyAfterHealthy,
        Self::StateGoesForward,
        Self::FixedInGeneration,
        Self::GenerationsGrow,
        Self::FreshTokens,
        Self::UntouchedByReconnect,
        Self::DrainingFirst,
        Self::RemovedWhenDrained,
        Self::AddressRests,
    ];

    fn text(self) -> RuleText {
        const PLACE_POD: &str = "place a pod";
        const RESTART_POD: &str = "restart a pod";
        const REMOVE_POD: &str = "remove a pod";
        match self {
            Self::SnapshotFirst => rule_text(
                "a stream begins with a snapshot",
                "send all endpoints first, also when there are none",
                "connect",
            ),
            Self::RevisionsGrow => rule_text(
                "revisions grow within a stream",
                "count every change of the table, and send the count with it",
                PLACE_POD,
            ),
            Self::EpochStays => rule_text(
                "the epoch never goes back",
                "keep the epoch, or take the time of the agent's start for it; raise it when generations begin anew",
                "connect",
            ),
            Self::StreamStays => rule_text(
                "the agent ends no stream",
                "keep the stream open as long as the supervisor does, and take every acknowledgement of the protocol",
                "play lost-stream or restart",
            ),
            Self::LiveSlots => rule_text(
                "live_slots is the number of connected supervisors",
                "when one comes or goes, tell all others with a snapshot: limits are divided by it",
                PLACE_POD,
            ),
            Self::NothingTwice => {
                rule_text("nothing is sent twice", "send an endpoint when it has changed, and its removal once", PLACE_POD)
            }
            Self::WholeEndpoints => rule_text(
                "endpoints have what a supervisor needs",
                "correct the field; a supervisor answers REJECTED with this reason",
                PLACE_POD,
            ),
            Self::OwnEndpoints => rule_text(
                "a supervisor hears of its own endpoints alone",
                "send dedicated endpoints to the supervisor of their workload, and shared ones to all others",
                PLACE_POD,
            ),
            Self::ReadyAfterHealthy => rule_text(
                "READY comes after HEALTHY",
                "order READY when one supervisor has said HEALTHY in this generation: it has reached the app and has its SVID",
                PLACE_POD,
            ),
            Self::StateGoesForward => rule_text(
                "states go forward within a generation",
                "raise the generation to begin anew",
                "place a pod, and wait until it is READY",
            ),
            Self::FixedInGeneration => rule_text(
                "identity, address, image and guest stay within a generation",
                "drain the pod, and send what has changed with a higher generation",
                "place a pod, and wait until it is READY",
            ),
            Self::GenerationsGrow => {
                rule_text("a restart raises the generation", "count the boots of each pod, and keep the count", RESTART_POD)
            }
            Self::FreshTokens => rule_text(
                "every boot has a token of its own",
                "make 16 random bytes for each boot, and give them to guest and supervisor",
                RESTART_POD,
            ),
            Self::UntouchedByReconnect => rule_text(
                "a reconnect changes no endpoint",
                "leave pods alone when a supervisor goes or comes, and send them as they are",
                "play lost-stream or restart, with a pod",
            ),
            Self::DrainingFirst => rule_text(
                "DRAINING comes before the removal",
                "order DRAINING first: what is removed is cut at once",
                REMOVE_POD,
            ),
            Self::RemovedWhenDrained => rule_text(
                "the removal waits for DRAINED",
                "remove the endpoint when every connected supervisor has said DRAINED, or its drain time is over",
                REMOVE_POD,
            ),
            Self::AddressRests => rule_text(
                "an address rests before another pod has it",
                "keep the address back for a while after the removal: callers of the old pod still try it",
                "remove a pod, and place another one on its address",
            ),
        }
    }
}

/// What was seen of the rules.
#[derive(Debug, Default)]
pub(super) struct RuleResults(BTreeMap<Rule, Option<String>>);

impl RuleResults {
    /// Notes an occasion on which `rule` was kept, or how it was `broken`. The first breach stays.
    pub(super) fn record(&mut self, rule: Rule, violation: Option<String>) {
        let first_violation = self.0.entry(rule).or_default();
        if first_violation.is_none() {
            *first_violation = violation;
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.0.len() == Rule::ALL.len()
    }

    pub(super) fn has_violation(&self) -> bool {
        self.0.values().any(Option::is_some)
    }

    pub(super) fn verdicts(&self) -> Vec<Verdict> {
        let verdict = |rule: Rule| {
            let RuleText { title, remedy, trigger } = rule.text();
            let (outcome, observed, remedy) = match self.0.get(&rule) {
                None => (Outcome::NotSeen, String::new(), trigger),
                Some(None) => (Outcome::Ok, String::new(), ""),
                Some(Some(observed)) => (Outcome::Broken, observed.clone(), remedy),
            };
            Verdict { rule, title, outcome, seen: observed, remedy }
        };
        Rule::ALL.into_iter().map(verdict).collect()
    }
}

/// What came of a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It was kept whenever it mattered.
    Ok,
    /// It was broken at least once.
    Broken,
    /// It never mattered.
    NotSeen,
}

/// A rule with what was seen of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Verdict {
    /// The rule.
    pub rule: Rule,
    /// The same for people.
    pub title: &'static str,
    /// What came of it.
    pub outcome: Outcome,
    /// The first breach.
    pub seen: String,
    /// What to do: in the agent, or to see it at all.
    pub remedy: &'static str,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_every_rule() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/novalet.md");
        let page = std::fs::read_to_string(page).expect("the page is there");
        for rule in Rule::ALL {
            let name = serde_json::to_value(rule).expect("a text");
            let name = name.as_str().expect("a text");
            assert!(page.contains(&format!("| `{name}` |")), "{name} is not in docs/novalet.md");
        }
    }
}
