//! Matches the items of a list with those of its previous version.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use super::Rule;

/// Returns, for each rule of `new`, the index of the rule in `old` with the same tenant and ID.
///
/// Rules that both lists share are matched by address, so they are never read.
pub(crate) fn match_rules<'a>(
    old: impl IntoIterator<Item = &'a Arc<Rule>>,
    new: impl IntoIterator<Item = &'a Arc<Rule>>,
) -> Vec<Option<usize>> {
    let old: Vec<&Rule> = old.into_iter().map(Arc::as_ref).collect();
    let new: Vec<&Rule> = new.into_iter().map(Arc::as_ref).collect();
    let mut matches = match_by_key(&old, &new, |rule| std::ptr::from_ref(*rule));

    let id = |rule: &'a Rule| (rule.tenant.as_str(), rule.entry.id.as_str());
    let mut by_id: HashMap<_, _> = unmatched(&matches, old.len()).map(|index| (id(old[index]), index)).collect();
    for (rule, found) in new.into_iter().zip(&mut matches) {
        if found.is_none() {
            *found = by_id.remove(&id(rule));
        }
    }

    matches
}

/// Returns, for each item of `new`, the index of an item in `old` with the same key. No index is returned twice.
pub(crate) fn match_by_key<T, K: Eq + Hash>(old: &[T], new: &[T], key: impl Fn(&T) -> K) -> Vec<Option<usize>> {
    let is_same = |(old, new): &(&T, &T)| key(old) == key(new);
    let prefix = old.iter().zip(new).take_while(is_same).count();
    let suffix = old[prefix..].iter().rev().zip(new[prefix..].iter().rev()).take_while(is_same).count();

    let old_end = old.len() - suffix;
    let mut by_key: HashMap<_, _> = (prefix..old_end).map(|index| (key(&old[index]), index)).collect();
    let middle = new[prefix..new.len() - suffix].iter().map(|item| by_key.remove(&key(item)));

    (0..prefix).map(Some).chain(middle).chain((old_end..old.len()).map(Some)).collect()
}

/// Returns the indices below `old_len` that are not in `matches`.
pub(crate) fn unmatched(matches: &[Option<usize>], old_len: usize) -> impl Iterator<Item = usize> + use<> {
    let mut is_matched = vec![false; old_len];
    for index in matches.iter().flatten() {
        is_matched[*index] = true;
    }

    (0..old_len).filter(move |index| !is_matched[*index])
}
