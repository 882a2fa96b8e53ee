//! Numbers strings, so that a pass over all rules compares and indexes by integers.

use std::collections::HashMap;

/// A set of strings, numbered from 0 in the order of their first use.
#[derive(Clone, Default)]
pub(super) struct Interner(HashMap<String, usize>);

impl Interner {
    pub(super) fn intern(&mut self, text: String) -> usize {
        let next = self.0.len();
        *self.0.entry(text).or_insert(next)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}
