//! Searches for many byte patterns in a single pass.
//!
//! The lab is a debug build and guests have hundreds of megabytes of memory, so one pass per pattern would dominate the
//! lab's run time.

use std::collections::HashMap;

use anyhow::ensure;

/// Word length. The haystack is split into aligned words, and every match covers at least one of them completely.
const WORD_LEN: usize = 8;
/// The shortest pattern that covers a whole word at any alignment.
const MIN_PATTERN_LEN: usize = 2 * WORD_LEN - 1;

type Word = [u8; WORD_LEN];

/// A set of byte patterns to search for.
pub struct PatternSearcher {
    patterns: Vec<Vec<u8>>,
    /// Maps each word to the index of every pattern that contains it and its offset there.
    words: HashMap<Word, Vec<(usize, usize)>>,
    /// Prefilter on the first two bytes of a word, which rejects almost all of the haystack.
    prefilter: Vec<bool>,
}

impl PatternSearcher {
    /// Builds a searcher. Patterns are identified by their index.
    ///
    /// # Errors
    /// Fails if a pattern is too short to be found at every alignment.
    pub fn new(patterns: Vec<Vec<u8>>) -> anyhow::Result<Self> {
        let mut words: HashMap<Word, Vec<(usize, usize)>> = HashMap::new();
        let mut prefilter = vec![false; 1 << 16];
        for (index, pattern) in patterns.iter().enumerate() {
            ensure!(pattern.len() >= MIN_PATTERN_LEN, "pattern is shorter than {MIN_PATTERN_LEN} bytes");
            for (offset, word) in pattern.windows(WORD_LEN).enumerate().take(WORD_LEN) {
                let word = Word::try_from(word)?;
                prefilter[prefilter_key(&word)] = true;
                words.entry(word).or_default().push((index, offset));
            }
        }

        Ok(Self { patterns, words, prefilter })
    }

    /// Calls `on_match` with the pattern index and start offset of each match in `haystack`.
    pub fn scan(&self, haystack: &[u8], on_match: &mut dyn FnMut(usize, usize)) {
        for (word_index, word) in haystack.as_chunks::<WORD_LEN>().0.iter().enumerate() {
            if !self.prefilter[prefilter_key(word)] {
                continue;
            }
            for (index, offset) in self.words.get(word).into_iter().flatten() {
                let start = (word_index * WORD_LEN).checked_sub(*offset);
                if let Some(start) = start.filter(|start| haystack[*start..].starts_with(&self.patterns[*index])) {
                    on_match(*index, start);
                }
            }
        }
    }
}

fn prefilter_key(word: &Word) -> usize {
    usize::from(u16::from_ne_bytes([word[0], word[1]]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_all(search: &PatternSearcher, haystack: &[u8]) -> Vec<(usize, usize)> {
        let mut matches = Vec::new();
        search.scan(haystack, &mut |index, start| matches.push((index, start)));
        matches
    }

    #[test]
    fn matches_exactly_at_any_alignment() {
        let patterns = [&b"fifteen bytes.."[..], b"a longer string with a part of fifteen byt", b"................"];
        let search = PatternSearcher::new(patterns.map(<[u8]>::to_vec).into()).unwrap();
        for (index, pattern) in patterns.iter().enumerate() {
            for before in 0..=2 * WORD_LEN {
                let mut haystack = vec![b'#'; before];
                haystack.extend_from_slice(pattern);

                for after in 0..=WORD_LEN {
                    assert_eq!(find_all(&search, &haystack), [(index, before)], "{before} bytes before, {after} after");
                    haystack.push(b'#');
                }

                haystack[before + pattern.len() / 2] ^= 1;
                assert!(find_all(&search, &haystack).is_empty(), "a modified pattern must not match");
            }
        }

        assert!(PatternSearcher::new(vec![vec![1; MIN_PATTERN_LEN - 1]]).is_err());
    }
}
