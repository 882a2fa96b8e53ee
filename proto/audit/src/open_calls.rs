//! Pairs the records of one call, so that a reader counts its decision once.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

use crate::network::{NetworkRecord, RecordKind};

/// Maximum number of calls that await their last record. Further calls are counted twice.
const MAX_OPEN_CALLS: usize = 1 << 20;

/// The calls whose `open` record has been read, but not their last one.
#[derive(Default)]
pub struct OpenCalls {
    decisions: HashSet<u64>,
    hasher: RandomState,
}

impl OpenCalls {
    /// Takes the next record of a log, oldest first. Returns whether it repeats the decision of an earlier `open` record.
    pub fn is_duplicate(&mut self, record: &NetworkRecord) -> bool {
        let NetworkRecord { decision_id, revision, rule, input_hash, .. } = record;
        let decision = self.hasher.hash_one((decision_id, revision, rule, input_hash));

        match record.kind.known() {
            Some(RecordKind::Open) if self.decisions.len() < MAX_OPEN_CALLS => !self.decisions.insert(decision),
            Some(RecordKind::Request | RecordKind::Close | RecordKind::Lost) => self.decisions.remove(&decision),
            _ => false,
        }
    }
}
