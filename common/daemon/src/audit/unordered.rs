//! Verifies a copy of a log that was delivered at least once, in any order. The hashes alone determine the order.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::chain::{
    GENESIS_HASH, Hash, Verifier, VerifyReport, covered_gap, hash, location, previous_hash, push_limited, strip_newline,
};
use super::reader::MAX_LINE_LEN;
use super::rotation::decompress;
use crate::files;

/// The distinct lines of a file, in order of arrival. Their text stays on disk.
#[derive(Default)]
struct LineIndex {
    chained: Vec<ChainedLine>,
    unchained: Vec<UnchainedLine>,
    hashes: HashSet<Hash>,
    /// The hashes in `torn` records.
    covered_gaps: HashSet<Hash>,
}

struct ChainedLine {
    hash: Hash,
    previous: Hash,
    number: u64,
    offset: u64,
    len: usize,
}

struct UnchainedLine {
    /// Includes the line feed.
    gap_hash: Hash,
    number: u64,
}

/// Like [`verify_log`](super::verify_log), for one file whose lines may be repeated and out of order. Calls `visit`
/// once for each distinct chained line, in the order of the chain.
///
/// A torn line may be absent, because a log shipper waits for the end of a line.
///
/// # Errors
/// Fails if the file is unreadable or compressed.
pub fn verify_unordered(
    path: &Path,
    known: Option<&str>,
    mut visit: impl FnMut(&Path, u64, &[u8]),
) -> io::Result<VerifyReport> {
    let file = files::open(path)?;
    if decompress(&file)?.is_some() {
        return Err(io::Error::other("an unordered log must be decompressed first"));
    }

    let index = LineIndex::read(&file)?;
    let mut verifier = Verifier::new(known);
    let mut last_hash = None;
    let mut text = Vec::new();

    for line in index.in_chain_order() {
        if last_hash.is_some_and(|last| last != line.previous) {
            let problem = index.describe_break(line);
            push_limited(&mut verifier.report.faults, || format!("{} {problem}", location(path, line.number)));
        }
        last_hash = Some(line.hash);

        text.resize(line.len, 0);
        file.read_exact_at(&mut text, line.offset)?;
        verifier.add_line(&text, line.previous, path, line.number);
        visit(path, line.number, &text);
    }

    let mut report = verifier.finish(1);
    for line in &index.unchained {
        let location = location(path, line.number);
        if index.covered_gaps.contains(&line.gap_hash) {
            push_limited(&mut report.torn, || location);
        } else {
            push_limited(&mut report.faults, || format!("{location} is not covered by the chain"));
        }
    }

    Ok(report)
}

impl LineIndex {
    fn read(file: &File) -> io::Result<Self> {
        let mut reader = BufReader::new(file);
        let mut index = Self::default();
        let mut line = Vec::new();
        let mut number = 0;
        let mut offset = 0;

        while reader.by_ref().take(MAX_LINE_LEN as u64).read_until(b'\n', &mut line)? > 0 {
            number += 1;
            if strip_newline(&line).len() < MAX_LINE_LEN {
                index.insert(&line, number, offset);
            } else {
                // No part of an overlong line may pass for a record.
                index.unchained.push(UnchainedLine { gap_hash: hash(&line), number });
                offset += reader.skip_until(b'\n')? as u64;
            }

            offset += line.len() as u64;
            line.clear();
        }

        Ok(index)
    }

    fn insert(&mut self, line: &[u8], number: u64, offset: u64) {
        let text = strip_newline(line);
        let text_hash = hash(text);
        if !self.hashes.insert(text_hash) {
            return;
        }

        match previous_hash(text) {
            Some(previous) => {
                self.covered_gaps.extend(covered_gap(text));
                self.chained.push(ChainedLine { hash: text_hash, previous, number, offset, len: text.len() });
            }
            None => self.unchained.push(UnchainedLine { gap_hash: hash(line), number }),
        }
    }

    /// Returns all chained lines, as consecutive runs of linked lines. An intact log is a single run.
    fn in_chain_order(&self) -> Vec<&ChainedLine> {
        let chained: HashSet<&Hash> = self.chained.iter().map(|line| &line.hash).collect();
        let mut successors = HashMap::new();
        let mut run_starts = Vec::new();

        for line in &self.chained {
            if chained.contains(&line.previous) && !successors.contains_key(&line.previous) {
                successors.insert(&line.previous, line);
            } else {
                run_starts.push(line);
            }
        }
        run_starts.sort_by_key(|line| line.previous != GENESIS_HASH);

        let mut ordered = Vec::with_capacity(self.chained.len());
        for start in run_starts {
            ordered.extend(std::iter::successors(Some(start), |line| successors.get(&line.hash).copied()));
        }
        ordered
    }

    fn describe_break(&self, line: &ChainedLine) -> &'static str {
        if line.previous == GENESIS_HASH {
            "starts a new chain; verify each chain separately"
        } else if self.hashes.contains(&line.previous) {
            "forks the chain: another record has the same predecessor"
        } else {
            "follows a record that is missing or was changed"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TORN: &str = r#"{"a":"#;

    /// Returns a chain of four lines, the third of which covers [`TORN`].
    fn chain() -> [String; 4] {
        let torn = format!(r#""kind":"torn","sha256":"{}""#, hex::encode(hash(format!("{TORN}\n").as_bytes())));
        let mut previous = GENESIS_HASH;
        [r#""a":1"#, r#""a":2"#, &torn, r#""a":4"#].map(|fields| {
            let line = link(fields, previous);
            previous = hash(line.as_bytes());
            line
        })
    }

    fn link(fields: &str, previous: Hash) -> String {
        format!(r#"{{{fields},"previous":"{}"}}"#, hex::encode(previous))
    }

    fn verify(lines: &[&str], visited: &mut Vec<String>) -> VerifyReport {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, lines.join("\n") + "\n").unwrap();
        verify_unordered(file.path(), None, |_, _, text| visited.push(String::from_utf8_lossy(text).into())).unwrap()
    }

    #[track_caller]
    fn assert_fault(lines: &[&str], expected: &str) {
        let faults = verify(lines, &mut Vec::new()).faults;
        assert!(faults.concat().contains(expected), "{faults:?}");
    }

    #[test]
    fn restores_order_without_duplicates() {
        let [first, second, third, fourth] = &chain();
        let mut visited = Vec::new();
        let report = verify(&[fourth, TORN, second, third, fourth, first, TORN, second], &mut visited);

        assert_eq!(visited, chain());
        assert!(report.faults.is_empty() && !report.begins_inside && report.torn.len() == 1, "{report:?}");
        assert_eq!(report.last, hex::encode(hash(fourth.as_bytes())));
    }

    #[test]
    fn reports_missing_start() {
        let [_, second, third, _] = &chain();
        let report = verify(&[third, second], &mut Vec::new());
        assert!(report.faults.is_empty() && report.begins_inside, "{report:?}");
    }

    #[test]
    fn detects_breaks_in_any_order() {
        let [first, second, third, fourth] = &chain();
        let changed = &second.replace(":2", ":9");

        assert_fault(&[fourth, second, first], ":1 follows a record that is missing");
        assert_fault(&[third, changed, first], ":1 follows a record that is missing");
        assert_fault(&[third, second, first, changed], ":4 forks");
        assert_fault(&[first, &first.replace(":1", ":9")], ":2 starts a new chain");
        assert_fault(&[first, second, TORN, third, &link(r#""a":9"#, hash(TORN.as_bytes()))], ":5 ");
    }

    #[test]
    fn rejects_unchained_lines() {
        let [first, second, third, _] = &chain();

        assert_fault(&[first, second, third, r#"{"a":9}"#], ":4 is not covered");
        assert_fault(&[&(" ".repeat(MAX_LINE_LEN) + second), first], ":1 is not covered");
    }
}
