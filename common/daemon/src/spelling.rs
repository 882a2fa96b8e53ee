//! "Did you mean" suggestions for misspelled names.

/// Returns the entry of `known` that is closest to `word`, if it is within one to three edits
/// (depending on the word's length).
pub fn nearest<'k>(word: &str, known: &[&'k str]) -> Option<&'k str> {
    let limit = (word.chars().count() / 3).clamp(1, 3);
    known
        .iter()
        .map(|candidate| (edit_distance(word, candidate), *candidate))
        .filter(|(edits, _)| *edits <= limit)
        .min()
        .map(|(_, candidate)| candidate)
}

/// Returns the optimal string alignment distance: insertions, deletions, substitutions and adjacent
/// transpositions.
fn edit_distance(a: &str, b: &str) -> usize {
    let (a, b): (Vec<char>, Vec<char>) = (a.chars().collect(), b.chars().collect());
    let mut two_rows_back: Vec<usize> = Vec::new();
    let mut previous_row: Vec<usize> = (0..=b.len()).collect();
    for (i, from) in a.iter().enumerate() {
        let mut row = vec![i + 1];
        for (j, to) in b.iter().enumerate() {
            let replaced = previous_row[j] + usize::from(from != to);
            let mut best = replaced.min(previous_row[j + 1] + 1).min(row[j] + 1);
            if i > 0 && j > 0 && *from == b[j - 1] && a[i - 1] == *to {
                best = best.min(two_rows_back[j - 1] + 1);
            }
            row.push(best);
        }
        two_rows_back = std::mem::replace(&mut previous_row, row);
    }
    previous_row.last().copied().unwrap_or_default()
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
