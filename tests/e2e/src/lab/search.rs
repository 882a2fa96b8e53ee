//! Finds many strings of bytes in one pass. The lab runs as it was compiled for debugging, and guests have hundreds of megabytes: a pass
//! for each string would take longer than the rest of the scenario.

use std::collections::HashMap;

use anyhow::ensure;

/// Length of a word. What is looked at is cut into words, and a string covers one of them wholly, wherever it begins.
const WORD_LEN: usize = 8;
/// The shortest string of which that is true.
const MIN_PATTERN_LEN: usize = 2 * WORD_LEN - 1;

type Word = [u8; WORD_LEN];

/// Strings of bytes that are looked for.
pub struct PatternSearcher {
    patterns: Vec<Vec<u8>>,
    /// Which string has this word, and where in it.
    words: HashMap<Word, Vec<(usize, usize)>>,
    /// Whether any of these words begins with these two bytes: almost all that is looked at ends here.
    prefilter: Vec<bool>,
}

impl PatternSearcher {
    /// A search for all of them; they are told apart by their place in the list.
    ///
    /// # Errors
    /// When one is too short to be found everywhere.
    pub fn new(patterns: Vec<Vec<u8>>) -> anyhow::Result<Self> {
        let mut words: HashMap<Word, Vec<(usize, usize)>> = HashMap::new();
        let mut prefilter = vec![false; 1 << 16];
        for (index, pattern) in patterns.iter().enumerate() {
            ensure!(pattern.len() >= MIN_PATTERN_LEN, "a search needs {MIN_PATTERN_LEN} bytes or more");
            for (offset, word) in pattern.windows(WORD_LEN).enumerate().take(WORD_LEN) {
                let word = Word::try_from(word)?;
                prefilter[prefilter_key(&word)] = true;
                words.entry(word).or_default().push((index, offset));
            }
        }
        Ok(Self { patterns, words, prefilter })
    }

    /// Tells `found` which string begins where in `piece`.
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
        let search = PatternSearcher::new(patterns.map(<[u8]>::to_vec).into()).expect("long enough");
        for (index, pattern) in patterns.iter().enumerate() {
            for before in 0..=2 * WORD_LEN {
                let mut haystack = vec![b'#'; before];
                haystack.extend_from_slice(pattern);
                for after in 0..=WORD_LEN {
                    assert_eq!(find_all(&search, &haystack), [(index, before)], "{before} bytes before, {after} after");
                    haystack.push(b'#');
                }
                haystack[before + pattern.len() / 2] ^= 1;
                assert!(find_all(&search, &haystack).is_empty(), "it is another one now");
            }
        }
        assert!(PatternSearcher::new(vec![vec![1; MIN_PATTERN_LEN - 1]]).is_err());
    }
}
