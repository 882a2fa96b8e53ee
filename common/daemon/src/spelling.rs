//! "Did you mean" suggestions for misspelled names.

/// Returns the entry of `known` that is closest to `word`, if it is within one to three edits (depending on the word's
/// length).
pub fn nearest<'k>(word: &str, known: &[&'k str]) -> Option<&'k str> {
    let limit = (word.chars().count() / 3).clamp(1, 3);
    known
        .iter()
        .map(|candidate| (strsim::osa_distance(word, candidate), *candidate))
        .filter(|(edits, _)| *edits <= limit)
        .min()
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_only_close_words() {
        assert_eq!(nearest("colour", &["bundle", "keys", "store"]), None);
        assert_eq!(nearest("bundel", &["bundle", "keys", "store"]), Some("bundle"));
        assert_eq!(nearest("stale_grase", &["stale_grace", "store"]), Some("stale_grace"));
        assert_eq!(nearest("x", &["y"]), Some("y"));
    }
}
