//! Persistent maps. A clone shares all entries, and a change copies only the path to its entry.

use std::borrow::Borrow;
use std::hash::Hash;

use rpds::{HashTrieMapSync, RedBlackTreeMapSync};

/// The number of children of a trie node. A change copies all pointers of each node on its path, so the default of
/// 64 makes it more expensive.
const DEGREE: u8 = 8;

/// A persistent hash map.
pub(super) struct Map<K: Eq + Hash, V>(HashTrieMapSync<K, V>);

/// A persistent map from a key to any number of values, each under an ID of its own.
pub(super) struct Index<K: Eq + Hash, I: Ord, V>(Map<K, RedBlackTreeMapSync<I, V>>);

impl<K: Eq + Hash, V> Map<K, V> {
    pub(super) fn get<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.0.get(key)
    }

    pub(super) fn insert(&mut self, key: K, value: V) {
        self.0.insert_mut(key, value);
    }

    pub(super) fn remove<Q: Eq + Hash + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
        V: Clone,
    {
        let value = self.0.get(key)?.clone();
        self.0.remove_mut(key);
        Some(value)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        self.0.values()
    }

    pub(super) fn len(&self) -> usize {
        self.0.size()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<K: Eq + Hash + Clone, I: Ord + Clone, V> Index<K, I, V> {
    /// Returns the values of `key` by their IDs, unless it has none.
    pub(super) fn get<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<&RedBlackTreeMapSync<I, V>>
    where
        K: Borrow<Q>,
    {
        self.0.get(key)
    }

    pub(super) fn insert(&mut self, key: K, id: I, value: V) {
        let mut values = self.0.remove(&key).unwrap_or_default();
        values.insert_mut(id, value);
        self.0.insert(key, values);
    }

    pub(super) fn remove(&mut self, key: K, id: &I) {
        let Some(mut values) = self.0.remove(&key) else { return };
        values.remove_mut(id);
        if !values.is_empty() {
            self.0.insert(key, values);
        }
    }
}

impl<K: Eq + Hash, V> Default for Map<K, V> {
    fn default() -> Self {
        Self(HashTrieMapSync::new_sync_with_degree(DEGREE))
    }
}

impl<K: Eq + Hash, V> Clone for Map<K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<K: Eq + Hash, I: Ord, V> Default for Index<K, I, V> {
    fn default() -> Self {
        Self(Map::default())
    }
}

impl<K: Eq + Hash, I: Ord, V> Clone for Index<K, I, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}
