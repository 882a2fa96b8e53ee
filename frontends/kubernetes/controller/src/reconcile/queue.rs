//! A work queue that takes turns among the namespaces that caused the work.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};

/// A set of names, with one first-in, first-out lane for each owner.
#[derive(Default)]
pub(super) struct WorkQueue {
    lanes: BTreeMap<String, VecDeque<String>>,
    /// The owners in whose lanes each name waits.
    owners: BTreeMap<String, BTreeSet<String>>,
    last_served: String,
}

/// A name that has left the queue.
pub(super) struct Turn {
    pub(super) name: String,
    pub(super) owners: BTreeSet<String>,
}

impl WorkQueue {
    /// Appends `name` to the lane of `owner`, unless it is there already.
    pub(super) fn push(&mut self, owner: &str, name: &str) {
        let owners = self.owners.entry(name.to_owned()).or_default();
        if owners.insert(owner.to_owned()) {
            self.lanes.entry(owner.to_owned()).or_default().push_back(name.to_owned());
        }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.owners.contains_key(name)
    }

    /// Takes the first ready name of the next owner that has one, and removes it from all lanes.
    pub(super) fn pop(&mut self, is_ready: impl Fn(&str) -> bool) -> Option<Turn> {
        let last = self.last_served.as_str();
        let later = self.lanes.range::<str, _>((Excluded(last), Unbounded));
        let earlier = self.lanes.range::<str, _>((Unbounded, Included(last)));
        let (owner, name) = later.chain(earlier).find_map(|(owner, lane)| {
            let name = lane.iter().find(|name| is_ready(name))?;
            Some((owner.clone(), name.clone()))
        })?;
        self.last_served = owner;

        let owners = self.owners.remove(&name)?;
        for owner in &owners {
            let Some(lane) = self.lanes.get_mut(owner) else { continue };
            if let Some(index) = lane.iter().position(|other| *other == name) {
                lane.remove(index);
            }
            if lane.is_empty() {
                self.lanes.remove(owner);
            }
        }

        Some(Turn { name, owners })
    }
}
