//! Finds the nodes whose data an update may have changed.

use std::collections::BTreeSet;

use super::fleet::Fleet;
use super::resolve::Resolved;
use crate::rules::{match_by_key, unmatched};

/// A set of nodes. The data of every other node is the same as before the update.
#[derive(Default)]
#[must_use]
pub struct AffectedNodes {
    pub(super) is_all: bool,
    pub(super) nodes: BTreeSet<String>,
}

impl AffectedNodes {
    /// Returns whether the data of `node` may have changed.
    pub fn contains(&self, node: &str) -> bool {
        self.is_all || self.nodes.contains(node)
    }

    /// Returns the nodes, or `None` if all are affected.
    pub(crate) fn named(&self) -> Option<&BTreeSet<String>> {
        if self.is_all { None } else { Some(&self.nodes) }
    }

    /// Adds the nodes of some rows. A row without a node belongs to every node.
    pub(super) fn add_nodes<'a>(&mut self, nodes: impl Iterator<Item = Option<&'a str>>) {
        for node in nodes {
            match node {
                Some(node) if self.contains(node) => {}
                Some(node) => _ = self.nodes.insert(node.to_owned()),
                None => self.is_all = true,
            }
        }
    }

    pub(super) fn add_workloads(&mut self, fleet: &Fleet, workloads: &[usize]) {
        self.add_nodes(workloads.iter().flat_map(|index| fleet.nodes_of(*index)));
    }
}

/// Returns both sides of each rule that was added, removed, changed or moved, or of which one side `is_changed`.
pub(super) fn affected_groups(
    old: &[Resolved],
    new: &[Resolved],
    is_changed: impl Fn(usize) -> bool,
) -> BTreeSet<usize> {
    let matches = match_by_key(old, new, |rule| (rule.version, rule.callees, rule.is_inactive));
    let mut groups: BTreeSet<_> = unmatched(&matches, old.len()).flat_map(|index| old[index].sides()).collect();

    // Of any two rules that swap places, this finds one. Their order matters only on nodes that have both.
    let mut highest = None;
    for (rule, previous) in new.iter().zip(matches) {
        if previous.is_none() || previous < highest || rule.sides().any(&is_changed) {
            groups.extend(rule.sides());
        }
        highest = highest.max(previous);
    }

    groups
}
