//! Folds request paths that no rule can tell apart into one cache key, such as `/orders/17` and `/orders/42`.
//!
//! An *ID* is a whole, non-empty segment of `[A-Za-z0-9_-]` that equals no segment of a pattern. Two paths have the
//! same key if they differ only in their IDs. [`REGO`](crate::REGO) decides them alike, because these are all of its
//! uses of the path:
//!
//! | Use | Why the ID does not matter |
//! |---|---|
//! | `exact` | A path with an ID equals no pattern |
//! | `prefix`, the path index | They compare whole segments, and an ID equals none |
//! | `segs`, `segs_prefix` | An ID equals no literal and always matches `*`. The key keeps the number of segments |
//! | `%2F`, `readings` | An ID has no `%`, `.` or `/`, so it causes no ambiguity. Ambiguous paths are not folded |
//!
//! The candidates of a pair, ceilings and the tenant's mode do not depend on the path. The patterns are taken from every
//! table in which the policy looks for candidates, so the argument does not depend on how hosts and peers are matched.
//!
//! A new use of the path, in the Rego or in [`crate::reference`], must keep this table true.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use foldhash::fast::RandomState;
use nova_audit::Direction;

use crate::data::{NodeData, RuleEntry};
use crate::input::Input;
use crate::path::Ambiguity;
use crate::reference;

/// Replaces an ID in a key. No path contains it, because it starts the query.
const ID_PLACEHOLDER: u8 = b'?';

/// A generator of cache keys for requests that differ only in their path. The default folds nothing.
#[derive(Default)]
pub struct PathKeyEncoder {
    tables: Option<Vec<Arc<Literals>>>,
}

/// The segments of all path patterns of a bundle, under the same keys as their rules in [`NodeData`].
pub(crate) struct LiteralIndex {
    egress: BTreeMap<String, Arc<Literals>>,
    ingress: BTreeMap<String, BTreeMap<String, Arc<Literals>>>,
}

/// The segments of the path patterns in one table of rules.
#[derive(Default)]
struct Literals {
    segments: HashSet<Box<[u8]>, RandomState>,
    /// Whether a prefix ends within a segment. The compiler writes none, but another tool might.
    has_partial_segment: bool,
}

impl PathKeyEncoder {
    /// Replaces the contents of `key` with the key of the canonical `path`.
    pub fn write_key(&self, path: &str, key: &mut Vec<u8>) {
        key.clear();

        let tables = match &self.tables {
            Some(tables) if !Ambiguity::EscapedSlash.is_in(path) => tables,
            _ => return key.extend_from_slice(path.as_bytes()),
        };

        for segment in path.as_bytes().split(|byte| *byte == b'/') {
            let is_literal = tables.iter().any(|table| table.segments.contains(segment));
            if !is_literal && has_id_syntax(segment) {
                key.push(ID_PLACEHOLDER);
            } else {
                key.extend_from_slice(segment);
            }
            key.push(b'/');
        }

        key.pop();
    }
}

impl LiteralIndex {
    /// Indexes `data`. This is valid only for the built-in policy, without site modules.
    pub(crate) fn new(data: &NodeData) -> Self {
        let mut index = Self { egress: BTreeMap::new(), ingress: BTreeMap::new() };
        for (subject, table) in &data.egress {
            let rules = table.rules().chain(table.groups.values().flatten());
            index.egress.insert(subject.clone(), Literals::from_rules(rules));
        }

        for (subject, ports) in &data.ingress {
            let ports = ports.iter().map(|(name, table)| (name.clone(), Literals::from_rules(table.rules())));
            index.ingress.insert(subject.clone(), ports.collect());
        }

        index
    }

    /// Returns the encoder for `request`, or `None` if its path must stay whole.
    pub(crate) fn encoder(&self, data: &NodeData, request: &Input) -> Option<PathKeyEncoder> {
        if request.path().is_none() || request.has_readings() || data.find(request.subject()).is_none() {
            return None;
        }
        if reference::candidates(data, request).iter().any(|rule| rule.mcp.is_some()) {
            return None;
        }

        let subjects = data.subjects(request.subject());
        let tables: Vec<_> = subjects.filter_map(|subject| self.table(subject, request)).cloned().collect();
        if tables.iter().any(|table| table.has_partial_segment) {
            return None;
        }

        Some(PathKeyEncoder { tables: Some(tables) })
    }

    fn table(&self, subject: &str, request: &Input) -> Option<&Arc<Literals>> {
        match request.direction() {
            Direction::Egress => self.egress.get(subject),
            Direction::Ingress => self.ingress.get(subject)?.get(request.port()?),
        }
    }
}

impl Literals {
    fn from_rules<'r>(rules: impl Iterator<Item = &'r RuleEntry>) -> Arc<Self> {
        let mut literals = Self::default();
        for rule in rules {
            let paths = rule.exact.keys().chain(&rule.prefix);
            let patterns = rule.segs.iter().chain(&rule.segs_prefix).flatten();
            let segments = paths.chain(patterns).flat_map(|text| text.split('/'));

            literals.segments.extend(segments.map(|segment| segment.as_bytes().into()));
            literals.has_partial_segment |= rule.prefix.iter().any(|prefix| !prefix.ends_with('/'));
        }

        Arc::new(literals)
    }
}

fn has_id_syntax(segment: &[u8]) -> bool {
    !segment.is_empty() && segment.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'))
}

#[cfg(test)]
mod tests;
