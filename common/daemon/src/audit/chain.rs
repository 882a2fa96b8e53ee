//! The hash chain of a log: each line ends with the SHA-256 of the previous chained line, so changing, removing or
//! adding one requires rewriting all later ones. [`verify_log`] checks that the chain covers every byte.
//!
//! A crash or a full disk can leave a torn line. The writer covers such a gap with a chained record that holds its hash:
//!
//! ```text
//! {"a":1,"previous":"…"}                       A
//! {"a":                                        gap
//! {"kind":"torn","sha256":"…","previous":"…"}  hash of the gap, hash of A
//! ```

use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use aws_lc_rs::digest::{Context, Digest, SHA256, digest};
use nova_audit::LogRecord;
use serde::{Deserialize, Serialize};

use super::reader::MAX_LINE_LEN;
use super::rotation::{decompress, first_record_time, has_final_name, rotations};
use crate::files;

/// The start of a line's last field. It cannot occur inside a JSON string, where quotes are escaped.
const PREVIOUS_FIELD: &[u8] = b",\"previous\":\"";
/// The length of that field with its value and the closing brace.
const SUFFIX_LEN: usize = PREVIOUS_FIELD.len() + 2 * size_of::<Hash>() + 2;
/// The start of the record that covers a gap.
const TORN_PREFIX: &[u8] = b"{\"kind\":\"torn\",\"sha256\":\"";
/// The start of the record of a file that retention deleted.
const DELETED_PREFIX: &[u8] = b"{\"kind\":\"deleted\",";
/// The start of the record that counts discarded records.
const DISCARDED_PREFIX: &[u8] = b"{\"kind\":\"discarded\",";
/// The `previous` hash of the first line of a chain.
pub(super) const GENESIS_HASH: Hash = [0; 32];
/// Maximum number of faults or torn lines that are reported individually.
const MAX_REPORTED: usize = 100;
/// Number of bytes at the end of a file to search for a chained line.
const TAIL_LEN: u64 = 4 * MAX_LINE_LEN as u64;
/// The longest gap that a starting writer covers, in bytes. It bounds the startup time.
const MAX_GAP: u64 = 64 << 20;
/// How often, and how long, [`verify_log`] waits for a running writer to finish the last line.
const WRITER_RETRIES: usize = 3;
const WRITER_DELAY: Duration = Duration::from_millis(50);

pub(super) type Hash = [u8; 32];
type Snapshot = Box<dyn Read>;

/// The hash of the most recent line in the chain.
pub(super) struct Chain(Hash);

impl Chain {
    /// Continues the chain in the file at `path`, or in its most recent rotation. Appends a record to `pending` for
    /// each gap after the last chained line.
    pub(super) fn resume(path: &Path, pending: &mut Vec<u8>) -> Self {
        let tail_of = |path: &Path| {
            let tail = ChainTail::read(path, TAIL_LEN).filter(|tail| tail.last.is_some());
            tail.or_else(|| ChainTail::read(path, MAX_GAP)).unwrap_or_default()
        };

        let current = tail_of(path);
        let rotated = if current.last.is_none() { latest_rotation(path) } else { None };
        let rotated = rotated.map(|path| tail_of(&path)).unwrap_or_default();
        let mut chain = Self(current.last.or(rotated.last).unwrap_or(GENESIS_HASH));

        for gap in rotated.gap.into_iter().chain(current.gap) {
            chain.cover(gap, pending);
        }

        chain
    }

    /// Appends complete lines to `pending`, adding to each the hash of its predecessor.
    pub(super) fn link(&mut self, mut lines: &[u8], pending: &mut Vec<u8>) {
        while !lines.is_empty() {
            let (line, rest) = lines.split_at(memchr::memchr(b'\n', lines).map_or(lines.len(), |end| end + 1));
            lines = rest;
            match strip_newline(line).strip_suffix(b"}") {
                Some(fields) => self.append(fields, pending),
                None => pending.extend([strip_newline(line), b"\n"].concat()),
            }
        }
    }

    /// Covers the first `written` bytes of `pending`, which remain as a torn line in a file that was rotated away.
    pub(super) fn cover_partial_write(&mut self, written: usize, pending: &mut Vec<u8>) {
        let unwritten = std::mem::take(pending);
        let lines = || unwritten.split(|byte| *byte == b'\n').filter_map(|line| Some((line, previous_hash(line)?)));
        self.0 = lines().next().map_or(self.0, |(_, previous)| previous);
        self.cover(hash(&[&unwritten[..written], b"\n"].concat()), pending);
        for (line, _) in lines() {
            self.append(&line[..line.len() - SUFFIX_LEN], pending);
        }
    }

    fn cover(&mut self, gap: Hash, pending: &mut Vec<u8>) {
        self.append(&[TORN_PREFIX, hex::encode(gap).as_bytes(), b"\""].concat(), pending);
    }

    /// Appends a line, given as a JSON object without its closing brace.
    fn append(&mut self, fields: &[u8], pending: &mut Vec<u8>) {
        let start = pending.len();
        let mut previous = [0; 2 * size_of::<Hash>()];
        hex::encode_to_slice(self.0, &mut previous).expect("two digits per byte");

        for part in [fields, PREVIOUS_FIELD, &previous, b"\"}"] {
            pending.extend_from_slice(part);
        }

        self.0 = hash(&pending[start..]);
        pending.push(b'\n');
    }
}

/// The hashes of the last chained line of a file and of the gap after it.
#[derive(Default)]
struct ChainTail {
    last: Option<Hash>,
    gap: Option<Hash>,
}

impl ChainTail {
    /// Reads the last `window` bytes. Returns `None` for a missing file, a device, or a gap longer than the window.
    fn read(path: &Path, window: u64) -> Option<Self> {
        let mut file = files::open(path).ok()?;
        let start = file.metadata().ok()?.len().saturating_sub(window);
        file.seek(SeekFrom::Start(start)).ok()?;

        let mut reader = BufReader::new(file.take(window));
        if start > 0 {
            reader.skip_until(b'\n').ok()?;
        }

        let mut tail = Self::default();
        let visit = |_, segment: Segment<'_>| match segment {
            Segment::Line { text, .. } => tail = Self { last: Some(hash(text)), gap: None },
            Segment::Gap(gap) => tail.gap = Some(gap),
        };

        scan(reader, visit).ok()?;
        (start == 0 || tail.last.is_some()).then_some(tail)
    }
}

/// Returns the most recent rotation of the log at `path` that has chained lines and is not compressed.
fn latest_rotation(path: &Path) -> Option<PathBuf> {
    let is_chained = |path: &PathBuf| ChainTail::read(path, TAIL_LEN).is_some_and(|tail| tail.last.is_some());
    rotations(path).into_iter().find(is_chained)
}

/// Returns the hash of the last chained line of a file in hexadecimal, or zeros if it has none.
pub(super) fn last_hash(path: &Path) -> io::Result<String> {
    let tail = ChainTail::read(path, TAIL_LEN).or_else(|| ChainTail::read(path, u64::MAX));
    let tail = tail.ok_or_else(|| io::Error::other(format!("{} is unreadable", path.display())))?;
    Ok(hex::encode(tail.last.unwrap_or(GENESIS_HASH)))
}

/// A file that retention deleted, according to the chain.
#[derive(Debug, Serialize, Deserialize)]
pub struct Deletion {
    /// The file's name, without a directory.
    pub file: String,
    /// When it was deleted, in RFC 3339 format.
    pub time: String,
    last_hash: String,
}

/// The result of verifying the hash chain across a sequence of files.
#[derive(Debug, Default, Serialize)]
pub struct VerifyReport {
    /// Number of files.
    pub files: usize,
    /// Number of chained lines.
    pub lines: u64,
    /// The first 100 torn lines that the chain covers, as `file:line`.
    pub torn: Vec<String>,
    /// Number of records that were never written, according to the chain.
    pub discarded: u64,
    /// Whether the first line refers to a predecessor outside the given files.
    pub begins_inside: bool,
    /// The recorded deletion of the file that ended with that predecessor, if there is one.
    pub deleted_start: Option<Deletion>,
    /// Whether that deletion was recorded after the known line, so that the known hash does not vouch for it.
    pub is_deletion_after_known: bool,
    /// Descriptions of the first 100 chain violations.
    pub faults: Vec<String>,
    /// Hash of the last line. If stored elsewhere, it later proves that the log is unmodified up to this point.
    pub last: String,
    /// Whether a line with the `known` hash was found.
    pub has_known: bool,
}

/// Verifies the hash chain of a log, and looks for a line with the hash `known`. Calls `visit` with the file, line number
/// and text of each chained line, oldest first.
///
/// A single path stands for that log and its [`rotations`]. Several are ordered by the time of their first records.
/// Files are plain or gzip.
///
/// # Errors
/// Returns the path and I/O error of the first unreadable file.
pub fn verify_log(
    paths: &[PathBuf],
    known: Option<&str>,
    visit: impl FnMut(&Path, u64, &[u8]),
) -> Result<VerifyReport, (PathBuf, io::Error)> {
    let [log] = paths else {
        let mut files = paths.to_vec();
        files.sort_by_cached_key(|path| first_record_time(path));
        return verify_opened(&files, open_renamable(&files)?, known, visit);
    };
    loop {
        let rotated = rotations(log);
        let files: Vec<_> = rotated.iter().rev().chain([log]).cloned().collect();
        let opened = open_renamable(&files);
        // Otherwise the log was rotated meanwhile, and a file would seem to be missing.
        if rotations(log) == rotated {
            return verify_opened(&files, opened?, known, visit);
        }
    }
}

/// Verifies the hash chain across exactly these files, in this order.
#[cfg(test)]
pub(super) fn verify(files: &[PathBuf], known: Option<&str>) -> Result<VerifyReport, (PathBuf, io::Error)> {
    verify_opened(files, open_renamable(files)?, known, |_, _, _| {})
}

/// Opens the files that a concurrent rotation could rename. The others can outnumber the descriptor limit.
fn open_renamable(files: &[PathBuf]) -> Result<Vec<Option<Snapshot>>, (PathBuf, io::Error)> {
    let open = |path: &PathBuf| snapshot(path).map_err(|error| (path.clone(), error));
    files.iter().map(|path| if has_final_name(path) { Ok(None) } else { open(path).map(Some) }).collect()
}

fn verify_opened(
    files: &[PathBuf],
    opened: Vec<Option<Snapshot>>,
    known: Option<&str>,
    mut visit: impl FnMut(&Path, u64, &[u8]),
) -> Result<VerifyReport, (PathBuf, io::Error)> {
    let mut verifier = Verifier::new(known);
    for (path, file) in files.iter().zip(opened) {
        let visit = |number, segment: Segment<'_>| match segment {
            Segment::Line { text, previous } => {
                verifier.visit_line(text, previous, path, number);
                visit(path, number, text);
            }
            Segment::Gap(gap) => verifier.gaps.push((gap, location(path, number))),
        };

        let file = file.map_or_else(|| snapshot(path), Ok);
        let scanned = file.and_then(|file| scan(BufReader::with_capacity(1 << 20, file), visit));
        scanned.map_err(|error| (path.clone(), error))?;
    }

    Ok(verifier.finish(files.len()))
}

/// Opens a file at its current length. A write that is in progress must not look like a torn line.
fn snapshot(path: &Path) -> io::Result<Snapshot> {
    let file = files::open(path)?;
    if let Some(contents) = decompress(&file)? {
        return Ok(Box::new(contents));
    }

    let mut length = file.metadata()?.len();
    for _ in 0..WRITER_RETRIES {
        let mut last = [b'\n'];
        file.read_at(&mut last, length.saturating_sub(1))?;
        if last == *b"\n" {
            break;
        }
        std::thread::sleep(WRITER_DELAY);
        length = file.metadata()?.len();
    }

    Ok(Box::new(file.take(length)))
}

#[derive(Default)]
pub(super) struct Verifier<'a> {
    pub(super) report: VerifyReport,
    known: Option<&'a str>,
    /// The hash that the first line refers to, unless it starts the chain.
    missing_start: Option<Hash>,
    /// The hash, file and line number of the last chained line.
    last_line: Option<(Hash, &'a Path, u64)>,
    /// Gaps that no record has covered yet, and where they start.
    gaps: Vec<(Hash, String)>,
    /// Whether there was an ordinary record. Before the first one, a `torn` record may refer to an older file.
    has_records: bool,
}

impl<'a> Verifier<'a> {
    pub(super) fn new(known: Option<&'a str>) -> Self {
        Self { known, ..Self::default() }
    }

    pub(super) fn finish(mut self, files: usize) -> VerifyReport {
        self.report_gaps();
        self.report.files = files;
        self.report.last = self.last_line.map(|(hash, ..)| hex::encode(hash)).unwrap_or_default();
        self.report
    }

    fn visit_line(&mut self, text: &[u8], previous: Hash, path: &'a Path, number: u64) {
        match covered_gap(text).map(|covered| self.gaps.iter().position(|(gap, _)| *gap == covered)) {
            Some(Some(index)) => {
                let (_, location) = self.gaps.remove(index);
                push_limited(&mut self.report.torn, || location);
            }
            Some(None) if self.has_records => push_limited(&mut self.report.faults, || {
                format!("{} covers a torn line that was changed or removed", location(path, number))
            }),
            Some(None) => {}
            None => {
                self.report_gaps();
                self.has_records = true;
            }
        }

        match self.last_line {
            None => {}
            Some((last_hash, ..)) if previous == last_hash => {}
            Some(_) if previous == GENESIS_HASH && number == 1 => push_limited(&mut self.report.faults, || {
                format!("{} starts a new chain; verify the files before it separately", location(path, number))
            }),
            Some((_, file, line_number)) => push_limited(&mut self.report.faults, || {
                let cause = match number {
                    1 => "a file between them is missing, or one of them was truncated or changed",
                    _ => "one of these lines, or a line between them, was changed",
                };
                format!("{} does not chain to {}: {cause}", location(path, number), location(file, line_number))
            }),
        }

        self.add_line(text, previous, path, number);
    }

    /// Adds a line whose link to the one before it has been checked.
    pub(super) fn add_line(&mut self, text: &[u8], previous: Hash, path: &'a Path, number: u64) {
        if self.last_line.is_none() {
            self.report.begins_inside = previous != GENESIS_HASH;
            self.missing_start = self.report.begins_inside.then_some(previous);
        }

        if self.report.deleted_start.is_none()
            && text.starts_with(DELETED_PREFIX)
            && let Ok(deletion) = serde_json::from_slice::<Deletion>(text)
            && self.missing_start.is_some_and(|start| hex::encode(start) == deletion.last_hash)
        {
            self.report.deleted_start = Some(deletion);
            self.report.is_deletion_after_known = self.report.has_known;
        }

        if text.starts_with(DISCARDED_PREFIX)
            && let Ok(LogRecord::Discarded { count, .. }) = serde_json::from_slice(text)
        {
            self.report.discarded = self.report.discarded.saturating_add(count);
        }

        let hash = hash(text);
        self.report.lines += 1;

        if self.known.is_some_and(|known| known.eq_ignore_ascii_case(&hex::encode(hash))) {
            self.report.has_known = true;
            // Anyone can append records, so those after the known line must not vouch for bytes before it.
            self.report_gaps();
        }

        self.last_line = Some((hash, path, number));
    }

    fn report_gaps(&mut self) {
        for (_, location) in self.gaps.drain(..) {
            let causes =
                "it was edited or is in an unknown format,\n  or it is torn and the writer has not restarted yet";
            push_limited(&mut self.report.faults, || format!("{location} is not covered by the chain: {causes}"));
        }
    }
}

/// A part of a log file.
enum Segment<'a> {
    /// A chained line without its line feed.
    Line { text: &'a [u8], previous: Hash },
    /// The hash of consecutive other lines. A missing line feed at the end of the file counts as present.
    Gap(Hash),
}

/// Splits all bytes of `reader` into parts, and calls `visit` with each one and its first line number.
fn scan(mut reader: impl BufRead, mut visit: impl FnMut(u64, Segment<'_>)) -> io::Result<()> {
    let mut chunk = Vec::new();
    let mut number = 0;

    let mut is_line_start = true;
    let mut gap: Option<(u64, Context)> = None;
    while reader.by_ref().take(MAX_LINE_LEN as u64).read_until(b'\n', &mut chunk)? > 0 {
        number += u64::from(is_line_start);
        let is_complete = is_line_start && strip_newline(&chunk).len() < MAX_LINE_LEN;
        if is_complete && let Some(previous) = previous_hash(strip_newline(&chunk)) {
            if let Some((start, hasher)) = gap.take() {
                visit(start, Segment::Gap(to_hash(hasher.finish())));
            }
            visit(number, Segment::Line { text: strip_newline(&chunk), previous });
        } else {
            gap.get_or_insert_with(|| (number, Context::new(&SHA256))).1.update(&chunk);
        }

        is_line_start = chunk.ends_with(b"\n");
        chunk.clear();
    }

    if let Some((start, mut hasher)) = gap {
        if !is_line_start {
            hasher.update(b"\n");
        }
        visit(start, Segment::Gap(to_hash(hasher.finish())));
    }

    Ok(())
}

/// Appends an entry unless `list` already holds `MAX_REPORTED` entries.
pub(super) fn push_limited(list: &mut Vec<String>, entry: impl FnOnce() -> String) {
    if list.len() < MAX_REPORTED {
        list.push(entry());
    }
}

pub(super) fn location(path: &Path, number: u64) -> String {
    format!("{}:{number}", path.display())
}

/// Parses the `previous` hash at the end of a line.
pub(super) fn previous_hash(text: &[u8]) -> Option<Hash> {
    let text = text.strip_suffix(b"\"}")?;
    let (start, digits) = text.split_at_checked(text.len().checked_sub(2 * size_of::<Hash>())?)?;
    if start.ends_with(PREVIOUS_FIELD) { decode(digits) } else { None }
}

/// Returns the hash of the gap that a line covers, if it is a `torn` record.
pub(super) fn covered_gap(text: &[u8]) -> Option<Hash> {
    let rest = text.strip_prefix(TORN_PREFIX)?;
    decode(rest.get(..2 * size_of::<Hash>())?)
}

fn decode(digits: &[u8]) -> Option<Hash> {
    let mut hash = GENESIS_HASH;
    hex::decode_to_slice(digits, &mut hash).ok()?;
    Some(hash)
}

pub(super) fn hash(text: &[u8]) -> Hash {
    to_hash(digest(&SHA256, text))
}

fn to_hash(digest: Digest) -> Hash {
    digest.as_ref().try_into().expect("a SHA-256 digest has 32 bytes")
}

pub(super) fn strip_newline(line: &[u8]) -> &[u8] {
    line.strip_suffix(b"\n").unwrap_or(line)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Appends `lines` as a newly started writer would.
    fn write(path: &Path, lines: &[u8]) {
        let mut text = fs::read(path).unwrap_or_default();
        if text.last().is_some_and(|last| *last != b'\n') {
            text.push(b'\n');
        }
        Chain::resume(path, &mut text).link(lines, &mut text);
        fs::write(path, text).unwrap();
    }

    fn verify_paths(files: &[&Path]) -> VerifyReport {
        let files: Vec<PathBuf> = files.iter().map(|path| path.to_path_buf()).collect();
        verify(&files, None).unwrap()
    }

    /// The first example of FIPS 180-2, appendix B.
    #[test]
    fn hash_is_sha256() {
        assert_eq!(hex::encode(hash(b"abc")), "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }

    #[test]
    fn continues_across_restart_and_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        write(&path, b"{\"a\":1}\n{\"a\":2}\n");
        write(&path, b"{\"a\":3}\n");

        // An unchained sibling file must not be mistaken for the rotation.
        fs::write(dir.path().join("audit.jsonl.9"), "{}\n").unwrap();
        let rotated = dir.path().join("audit.jsonl-20261224");
        fs::rename(&path, &rotated).unwrap();
        assert_eq!(super::latest_rotation(&path).as_ref(), Some(&rotated));

        write(&path, b"{\"a\":4}\n");
        let report = verify_paths(&[&rotated, &path]);
        assert_eq!(report.lines, 4, "{report:?}");
        assert!(report.faults.is_empty(), "{report:?}");

        let current_only = verify_paths(&[&path]);
        assert_eq!(current_only.lines, 1);
        assert!(current_only.begins_inside && !report.begins_inside, "a chain may start in a deleted file");

        let faults = verify_paths(&[&path, &rotated]).faults;
        assert!(faults.concat().contains("starts a new chain"), "in the wrong order: {faults:?}");

        let line: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        assert_eq!((&line["a"], line["previous"].as_str().map(str::len)), (&4.into(), Some(64)));
    }

    #[test]
    fn verifies_compressed_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        let compressed = dir.path().join("audit.jsonl.2.gz");
        write(&path, b"{\"a\":1}\n{\"a\":2}\n");
        let text = fs::read_to_string(&path).unwrap();
        let (first, second) = text.split_at(text.find('\n').unwrap() + 1);
        fs::write(&path, second).unwrap();

        for (contents, faults) in [(first.to_owned(), 0), (first.replace(":1", ":9"), 1)] {
            let mut gzip = flate2::read::GzEncoder::new(contents.as_bytes(), flate2::Compression::fast());
            io::copy(&mut gzip, &mut fs::File::create(&compressed).unwrap()).unwrap();
            let report = verify_paths(&[&compressed, &path]);
            assert_eq!((report.lines, report.faults.len()), (2, faults), "{report:?}");
        }
    }

    #[test]
    fn detects_tampered_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        write(&path, b"{\"a\":1}\n{\"a\":2}\n{\"a\":3}\n{\"a\":4}\n");

        let text = fs::read_to_string(&path).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        let faults_for = |lines: &[&str]| {
            fs::write(&path, lines.join("\n") + "\n").unwrap();
            verify_paths(&[&path]).faults
        };
        assert!(faults_for(&lines).is_empty());

        let changed = lines[1].replace(":2", ":9");
        let fault_on_line_3 = |fault: &str| vec![format!("{}:3 {fault}", path.display())];
        let broken_link = |number| {
            let cause = "one of these lines, or a line between them, was changed";
            fault_on_line_3(&format!("does not chain to {}:{number}: {cause}", path.display()))
        };
        assert_eq!(faults_for(&[lines[0], &changed, lines[2], lines[3]]), broken_link(2));
        assert_eq!(faults_for(&[lines[0], lines[1], lines[3]]), broken_link(2));
        assert_eq!(faults_for(&[lines[0], lines[1], lines[1], lines[2], lines[3]]), broken_link(2));
        assert!(faults_for(&[lines[0], lines[1], "{\"a\":3}"]).concat().contains(":3 is not covered"));
    }

    fn tear(path: &Path, bytes: &[u8]) {
        fs::write(path, [&fs::read(path).unwrap_or_default(), bytes].concat()).unwrap();
    }

    #[test]
    fn rejects_uncovered_bytes_anywhere() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        write(&path, b"{\"a\":1}\n{\"a\":2}\n");
        let text = fs::read_to_string(&path).unwrap();
        let lines: Vec<&str> = text.lines().collect();

        let padding = " ".repeat(MAX_LINE_LEN);
        let before = format!("{padding}{}", lines[1]);
        let after = format!("{}{padding}", lines[1]);
        for extra in ["", "{\"a\":", "{\"a\":9}", &format!("{} ", lines[0]), &before, &after, "\u{1f}\u{8b}"] {
            for index in 0..=lines.len() {
                let changed = [&lines[..index], &[extra], &lines[index..]].concat();
                fs::write(&path, changed.join("\n") + "\n").unwrap();
                let faults = verify_paths(&[&path]).faults.concat();
                assert!(faults.contains(&format!(":{} is not covered", index + 1)), "{extra:.20} at {index}: {faults}");
            }
        }
    }

    #[test]
    fn restart_covers_torn_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        // Records from before the chain existed, two crashes in a row, and the zeros that a power failure leaves.
        for gap in [&b"{\"a\":0}\n"[..], b"{\"a\":\n{\"kind\":\"to", &vec![0; 5 * MAX_LINE_LEN]] {
            tear(&path, gap);
            assert!(!verify_paths(&[&path]).faults.is_empty());
            write(&path, b"{\"a\":1}\n");
            assert_eq!(verify_paths(&[&path]).faults, [""; 0]);
        }
        let report = verify_paths(&[&path]);
        assert_eq!((report.torn.len(), report.lines), (3, 6), "{report:?}");
        let known = verify(std::slice::from_ref(&path), Some(&report.last.to_uppercase())).unwrap();
        assert!(known.has_known && !report.has_known);

        let text = fs::read_to_string(&path).unwrap();
        for (old, new) in [("{\"a\":0}", "{\"a\":9}"), ("{\"a\":\n{\"kind\":\"to\n", "")] {
            fs::write(&path, text.replace(old, new)).unwrap();
            assert!(!verify_paths(&[&path]).faults.is_empty(), "{old} became {new}");
        }
    }

    #[test]
    fn later_records_cannot_cover_bytes_before_known_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        let forged = b"{\"forged\":1}\n";
        let mut chain = Chain([1; 32]);
        let mut log = forged.to_vec();
        chain.cover(hash(b"a torn line that was removed\n"), &mut log);
        let known = hex::encode(chain.0);
        chain.cover(hash(forged), &mut log);
        fs::write(&path, log).unwrap();
        assert_eq!(verify_paths(&[&path]).faults, [""; 0]);

        let report = verify(&[path], Some(&known)).unwrap();
        assert!(report.has_known && report.faults.len() == 1, "{report:?}");
    }

    #[test]
    fn restart_covers_torn_lines_across_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        let rotated = dir.path().join("audit.jsonl.1");
        write(&rotated, b"{\"a\":1}\n");
        tear(&rotated, b"{\"a\":2");
        tear(&path, b"{\"kind");
        write(&path, b"{\"a\":3}\n");

        for (files, torn) in [(&[&*rotated, &*path][..], 2), (&[&*path], 1)] {
            let report = verify_paths(files);
            assert!(report.faults.is_empty() && report.torn.len() == torn, "{report:?}");
        }
    }
}
