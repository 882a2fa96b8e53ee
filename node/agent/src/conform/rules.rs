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
struct Words {
    title: &'static str,
    remedy: &'static str,
    occasion: &'static str,
}

const fn words(title: &'static str, remedy: &'static str, occasion: &'static str) -> Words {
    Words { title, remedy, occasion }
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

    fn words(self) -> Words {
        const PLACE: &str = "place a pod";
        const RESTART: &str = "restart a pod";
        const REMOVE: &str = "remove a pod";
        match self {
            Self::SnapshotFirst => words(
                "a stream begins with a snapshot",
                "send all endpoints first, also when there are none",
                "connect",
            ),
            Self::RevisionsGrow => words(
                "revisions grow within a stream",
                "count every change of the table, and send the count with it",
                PLACE,
            ),
            Self::EpochStays => words(
                "the epoch never goes back",
                "keep the epoch, or take the time of the agent's start for it; raise it when generations begin anew",
                "connect",
            ),
            Self::StreamStays => words(
                "the agent ends no stream",
                "keep the stream open as long as the supervisor does, and take every acknowledgement of the protocol",
                "play lost-stream or restart",
            ),
            Self::LiveSlots => words(
                "live_slots is the number of connected supervisors",
                "when one comes or goes, tell all others with a snapshot: limits are divided by it",
                PLACE,
            ),
            Self::NothingTwice => {
                words("nothing is sent twice", "send an endpoint when it has changed, and its removal once", PLACE)
            }
            Self::WholeEndpoints => words(
                "endpoints have what a supervisor needs",
                "correct the field; a supervisor answers REJECTED with this reason",
                PLACE,
            ),
            Self::OwnEndpoints => words(
                "a supervisor hears of its own endpoints alone",
                "send dedicated endpoints to the supervisor of their workload, and shared ones to all others",
                PLACE,
            ),
            Self::ReadyAfterHealthy => words(
                "READY comes after HEALTHY",
                "order READY when one supervisor has said HEALTHY in this generation: it has reached the app and has its SVID",
                PLACE,
            ),
            Self::StateGoesForward => words(
                "states go forward within a generation",
                "raise the generation to begin anew",
                "place a pod, and wait until it is READY",
            ),
            Self::FixedInGeneration => words(
                "identity, address, image and guest stay within a generation",
                "drain the pod, and send what has changed with a higher generation",
                "place a pod, and wait until it is READY",
            ),
            Self::GenerationsGrow => {
                words("a restart raises the generation", "count the boots of each pod, and keep the count", RESTART)
            }
            Self::FreshTokens => words(
                "every boot has a token of its own",
                "make 16 random bytes for each boot, and give them to guest and supervisor",
                RESTART,
            ),
            Self::UntouchedByReconnect => words(
                "a reconnect changes no endpoint",
                "leave pods alone when a supervisor goes or comes, and send them as they are",
                "play lost-stream or restart, with a pod",
            ),
            Self::DrainingFirst => words(
                "DRAINING comes before the removal",
                "order DRAINING first: what is removed is cut at once",
                REMOVE,
            ),
            Self::RemovedWhenDrained => words(
                "the removal waits for DRAINED",
                "remove the endpoint when every connected supervisor has said DRAINED, or its drain time is over",
                REMOVE,
            ),
            Self::AddressRests => words(
                "an address rests before another pod has it",
                "keep the address back for a while after the removal: callers of the old pod still try it",
                "remove a pod, and place another one on its address",
            ),
        }
    }
}

/// What was seen of the rules.
#[derive(Debug, Default)]
pub(super) struct Ledger(BTreeMap<Rule, Option<String>>);

impl Ledger {
    /// Notes an occasion on which `rule` was kept, or how it was `broken`. The first breach stays.
    pub(super) fn judge(&mut self, rule: Rule, broken: Option<String>) {
        let found = self.0.entry(rule).or_default();
        if found.is_none() {
            *found = broken;
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.0.len() == Rule::ALL.len()
    }

    pub(super) fn has_breach(&self) -> bool {
        self.0.values().any(Option::is_some)
    }

    pub(super) fn verdicts(&self) -> Vec<Verdict> {
        let verdict = |rule: Rule| {
            let Words { title, remedy, occasion } = rule.words();
            let (outcome, seen, remedy) = match self.0.get(&rule) {
                None => (Outcome::NotSeen, String::new(), occasion),
                Some(None) => (Outcome::Ok, String::new(), ""),
                Some(Some(seen)) => (Outcome::Broken, seen.clone(), remedy),
            };
            Verdict { rule, title, outcome, seen, remedy }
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
    fn every_rule_stands_in_the_page_for_node_agents() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/novalet.md");
        let page = std::fs::read_to_string(page).expect("the page is there");
        for rule in Rule::ALL {
            let name = serde_json::to_value(rule).expect("a text");
            let name = name.as_str().expect("a text");
            assert!(page.contains(&format!("| `{name}` |")), "{name} is not in docs/novalet.md");
        }
    }
}
