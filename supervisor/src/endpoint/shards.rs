//! A map that is cheap to copy with a few changes: copies share the parts that are equal in both.

use std::collections::HashMap;
use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hash};
use std::sync::Arc;

/// Parts of a map. With thousands of entries, a change copies as many pointers to parts as entries of one part.
const PARTS: usize = 64;

/// A map in parts.
#[derive(Clone)]
pub(super) struct Shards<K, V> {
    parts: Vec<Arc<HashMap<K, V>>>,
    hasher: RandomState,
}

impl<K, V> Default for Shards<K, V> {
    fn default() -> Self {
        Self { parts: (0..PARTS).map(|_| Arc::default()).collect(), hasher: RandomState::new() }
    }
}

impl<K: Hash + Eq + Clone, V: Clone> Shards<K, V> {
    pub(super) fn get(&self, key: &K) -> Option<&V> {
        self.parts[self.part_of(key)].get(key)
    }

    pub(super) fn insert(&mut self, key: K, value: V) {
        let part = self.part_of(&key);
        Arc::make_mut(&mut self.parts[part]).insert(key, value);
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        let part = self.part_of(key);
        Arc::make_mut(&mut self.parts[part]).remove(key)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        self.parts.iter().flat_map(|part| part.values())
    }

    fn part_of(&self, key: &K) -> usize {
        usize::try_from(self.hasher.hash_one(key) % PARTS as u64).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_with_a_change_shares_all_other_parts_and_leaves_the_first_as_it_was() {
        let mut first = Shards::default();
        (0..1000).for_each(|number| first.insert(number, number));
        let mut second = first.clone();
        second.insert(1000, 1000);
        assert_eq!((second.remove(&7), second.get(&7), first.get(&7)), (Some(7), None, Some(&7)));
        assert_eq!((first.get(&1000), first.values().count(), second.values().count()), (None, 1000, 1000));
        let shared = first.parts.iter().zip(&second.parts).filter(|(one, other)| Arc::ptr_eq(one, other)).count();
        assert!(shared >= PARTS - 2, "{shared}");
    }
}
