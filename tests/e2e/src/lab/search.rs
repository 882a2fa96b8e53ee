//! Finds many strings of bytes in one pass. The lab runs as it was compiled for debugging, and guests have hundreds of megabytes: a pass
//! for each string would take longer than the rest of the scenario.

use std::collections::HashMap;

use anyhow::ensure;

/// Length of a word. What is looked at is cut into words, and a string covers one of them wholly, wherever it begins.
const WORD: usize = 8;
/// The shortest string of which that is true.
const SHORTEST: usize = 2 * WORD - 1;

type Word = [u8; WORD];

/// Strings of bytes that are looked for.
pub struct Search {
    wanted: Vec<Vec<u8>>,
    /// Which string has this word, and where in it.
    words: HashMap<Word, Vec<(usize, usize)>>,
    /// Whether any of these words begins with these two bytes: almost all that is looked at ends here.
    begins: Vec<bool>,
}

impl Search {
    /// A search for all of them; they are told apart by their place in the list.
    ///
    /// # Errors
    /// When one is too short to be found everywhere.
    pub fn new(wanted: Vec<Vec<u8>>) -> anyhow::Result<Self> {
        let mut words: HashMap<Word, Vec<(usize, usize)>> = HashMap::new();
        let mut begins = vec![false; 1 << 16];
        for (which, string) in wanted.iter().enumerate() {
            ensure!(string.len() >= SHORTEST, "a search needs {SHORTEST} bytes or more");
            for (at, word) in string.windows(WORD).enumerate().take(WORD) {
                let word = Word::try_from(word)?;
                begins[begin(&word)] = true;
                words.entry(word).or_default().push((which, at));
            }
        }
        Ok(Self { wanted, words, begins })
    }

    /// Tells `found` which string begins where in `piece`.
    pub fn scan(&self, piece: &[u8], found: &mut dyn FnMut(usize, usize)) {
        for (number, word) in piece.as_chunks::<WORD>().0.iter().enumerate() {
            if !self.begins[begin(word)] {
                continue;
            }
            for (which, at) in self.words.get(word).into_iter().flatten() {
                let start = (number * WORD).checked_sub(*at);
                if let Some(start) = start.filter(|start| piece[*start..].starts_with(&self.wanted[*which])) {
                    found(*which, start);
                }
            }
        }
    }
}

fn begin(word: &Word) -> usize {
    usize::from(u16::from_ne_bytes([word[0], word[1]]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(search: &Search, piece: &[u8]) -> Vec<(usize, usize)> {
        let mut seen = Vec::new();
        search.scan(piece, &mut |which, start| seen.push((which, start)));
        seen
    }

    #[test]
    fn a_string_is_found_wherever_it_begins_and_nothing_else_is() {
        let strings = [&b"fifteen bytes.."[..], b"a longer string with a part of fifteen byt", b"................"];
        let search = Search::new(strings.map(<[u8]>::to_vec).into()).expect("long enough");
        for (which, string) in strings.iter().enumerate() {
            for before in 0..=2 * WORD {
                let mut piece = vec![b'#'; before];
                piece.extend_from_slice(string);
                for after in 0..=WORD {
                    assert_eq!(all(&search, &piece), [(which, before)], "{before} bytes before, {after} after");
                    piece.push(b'#');
                }
                piece[before + string.len() / 2] ^= 1;
                assert!(all(&search, &piece).is_empty(), "it is another one now");
            }
        }
        assert!(Search::new(vec![vec![1; SHORTEST - 1]]).is_err());
    }
}
