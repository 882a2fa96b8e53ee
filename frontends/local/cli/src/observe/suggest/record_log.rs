//! The interface between the readers of audit records and the commands that collect them.

use std::collections::BTreeSet;

use crate::observe::event::Event;

/// Maximum gaps that are described. A node chooses how many it causes.
const MAX_GAPS: usize = 200;

/// A collection of one kind of records.
pub(super) trait RecordLog {
    /// The option with which `nova-kube-agent audit` prints them.
    const AGENT_OPTION: &'static str;

    /// Parses a line, or notes that it is damaged.
    fn parse(&mut self, line: &str) -> Option<Event>;

    /// Adds a record. The order does not matter.
    fn add(&mut self, event: Event);

    /// Returns the reasons why records may be missing.
    fn gaps(&mut self) -> &mut BTreeSet<String>;

    /// Notes that the audit logs of a node were out of reach, usually for lack of a right.
    fn mark_unreadable(&mut self) {}

    /// Notes a reason why records may be missing.
    fn add_gap(&mut self, description: String) {
        let gaps = self.gaps();
        gaps.insert(if gaps.len() < MAX_GAPS { description } else { "there are more gaps than listed".to_owned() });
    }
}
