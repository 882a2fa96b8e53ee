//! A queue in which namespaces take turns.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Included, Unbounded};

/// A set of names that are served in rotation.
#[derive(Default)]
pub(super) struct RoundRobin {
    names: BTreeSet<String>,
    last_served: String,
}

impl RoundRobin {
    pub(super) fn push(&mut self, name: &str) {
        self.names.insert(name.to_owned());
    }

    /// Takes the next name that is ready.
    pub(super) fn pop(&mut self, is_ready: impl Fn(&str) -> bool) -> Option<String> {
        let last = self.last_served.as_str();
        let later = self.names.range::<str, _>((Excluded(last), Unbounded));
        let earlier = self.names.range::<str, _>((Unbounded, Included(last)));

        self.last_served = later.chain(earlier).find(|name| is_ready(name))?.clone();
        self.names.take(&self.last_served)
    }
}
