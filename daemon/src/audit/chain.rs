//! A chain through a log: each line ends with the SHA-256 of the line before it, so that none can be changed, removed or added without
//! every later one being written anew. [`verify`] looks whether that is so.
//!
//! A line that a killed process could not finish is no part of the chain: the next line follows on the last whole one.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::IgnoredAny;
use sha2::{Digest, Sha256};

use super::search::{MAX_LINE, Tail, next_line};
use crate::files;

/// The last field of a line: no text in a line has such quotes.
const FIELD: &[u8] = b",\"previous\":\"";
/// What the first line of a chain names.
const NOTHING: Hash = [0; 32];
/// Faults that are told one by one.
const TOLD: usize = 100;

type Hash = [u8; 32];

/// The end of the chain in a log.
pub(super) struct Chain(Hash);

impl Chain {
    /// Goes on behind the last line at `path`, or of the file beside it that it was renamed to.
    pub(super) fn after(path: &Path) -> Self {
        Self(last_of(path).or_else(|| last_of(&renamed(path)?)).unwrap_or(NOTHING))
    }

    /// Adds whole lines to `held`, each with the hash of the one before it.
    pub(super) fn link(&mut self, lines: &[u8], held: &mut Vec<u8>) {
        for line in lines.split_inclusive(|byte| *byte == b'\n') {
            let (text, from) = (trimmed(line), held.len());
            if let Some(open) = text.strip_suffix(b"}") {
                held.extend_from_slice(open);
                held.extend_from_slice(FIELD);
                held.extend_from_slice(hex::encode(self.0).as_bytes());
                held.extend_from_slice(b"\"}");
                self.0 = hash(&held[from..]);
            } else {
                held.extend_from_slice(text);
            }
            held.push(b'\n');
        }
    }
}

/// The file beside the log at `path` that it was renamed to last, whatever rotation calls it: the newest one whose name begins like the
/// log's, and which has lines of a chain. What was compressed has none.
#[must_use]
pub fn renamed(path: &Path) -> Option<PathBuf> {
    let name = path.file_name()?;
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."));
    let is_former = |other: &OsStr| other != name && other.as_encoded_bytes().starts_with(name.as_encoded_bytes());
    let entries = fs::read_dir(folder).ok()?.flatten().filter(|entry| is_former(&entry.file_name()));
    let mut former: Vec<_> =
        entries.filter_map(|entry| Some((entry.metadata().ok()?.modified().ok()?, entry.path()))).collect();
    former.sort();
    former.into_iter().rev().map(|(_, path)| path).find(|path| last_of(path).is_some())
}

/// What the chain in some files says.
#[derive(Debug, Default, Serialize)]
pub struct Verified {
    /// Lines that follow on the one before them.
    pub lines: u64,
    /// Lines before the first one with a hash, such as an earlier release wrote: nothing vouches for them.
    pub unchained: u64,
    /// Lines that a killed process could not finish, as `file:line`, the first hundred. Nothing vouches for them either.
    pub cut: Vec<String>,
    /// The first line follows on one that is in none of the files.
    pub begins_inside: bool,
    /// Where the chain begins anew, as `file:line`: the log was away when its writer started.
    pub begins: Vec<String>,
    /// What does not fit: the first hundred places.
    pub faults: Vec<String>,
    /// Hash of the last line. Kept elsewhere, it shows later that everything up to here is still as it was.
    pub last: String,
    /// Whether the hash that was asked for is that of a line.
    pub has_known: bool,
}

/// Looks whether each line of `files`, the oldest first, follows on the one before it, and whether one has the hash `known`.
///
/// # Errors
/// The file that cannot be read or is no log, and why.
pub fn verify(files: &[PathBuf], known: Option<&str>) -> Result<Verified, (PathBuf, io::Error)> {
    let mut walk = Walk { found: Verified::default(), known, before: None };
    // All before the first is read: whoever renames one meanwhile changes nothing.
    let open = |path: &PathBuf| files::open(path).map_err(|error| (path.clone(), io::Error::from(error)));
    let opened = files.iter().map(open).collect::<Result<Vec<File>, _>>()?;
    for (path, file) in files.iter().zip(opened) {
        walk.file(path, file).map_err(|error| (path.clone(), error))?;
    }
    walk.found.last = walk.before.map(|(hash, ..)| hex::encode(hash)).unwrap_or_default();
    Ok(walk.found)
}

struct Walk<'a> {
    found: Verified,
    known: Option<&'a str>,
    /// The last line of the chain: its hash, and where it is.
    before: Option<(Hash, &'a Path, u64)>,
}

impl<'a> Walk<'a> {
    fn file(&mut self, path: &'a Path, file: File) -> io::Result<()> {
        let mut reader = BufReader::with_capacity(1 << 20, file);
        let (mut line, mut number, mut is_log) = (Vec::new(), 0_u64, false);
        while next_line(&mut reader, &mut line)? {
            number += 1;
            is_log |= self.line(trimmed(&line), path, number);
        }
        if is_log || number == 0 {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, "it has no whole line of a log, or is compressed"))
    }

    /// Says whether it is a whole one.
    fn line(&mut self, text: &[u8], path: &'a Path, number: u64) -> bool {
        let Some(named) = named(text) else { return self.unnamed(text, path, number) };
        match self.before {
            None => self.found.begins_inside = named != NOTHING,
            Some((before, ..)) if named == before => {}
            Some(_) if named == NOTHING && number == 1 => tell(&mut self.found.begins, || place(path, number)),
            Some((_, file, at)) => tell(&mut self.found.faults, || {
                let order = if number == 1 { "; name all files, the oldest first" } else { "" };
                let (here, before) = (place(path, number), place(file, at));
                format!("{here} does not follow on {before}: one of them, or what was between them, was changed{order}")
            }),
        }
        let hash = hash(text);
        self.found.lines += 1;
        self.found.has_known |= self.known.is_some_and(|known| known.eq_ignore_ascii_case(&hex::encode(hash)));
        self.before = Some((hash, path, number));
        true
    }

    fn unnamed(&mut self, text: &[u8], path: &Path, number: u64) -> bool {
        let is_whole = text.starts_with(b"{") && serde_json::from_slice::<IgnoredAny>(text).is_ok();
        if is_whole && self.before.is_none() {
            self.found.unchained += 1;
        } else if is_whole || !(text.is_empty() || text.starts_with(b"{")) {
            let fault = "does not say which line it follows on: an earlier release wrote it, or somebody else";
            tell(&mut self.found.faults, || format!("{} {fault}", place(path, number)));
        } else {
            tell(&mut self.found.cut, || place(path, number));
        }
        is_whole
    }
}

/// Adds to a list that has an end.
fn tell(list: &mut Vec<String>, what: impl FnOnce() -> String) {
    if list.len() < TOLD {
        list.push(what());
    }
}

fn place(path: &Path, number: u64) -> String {
    format!("{}:{number}", path.display())
}

/// The hash that a line names.
fn named(text: &[u8]) -> Option<Hash> {
    let text = text.strip_suffix(b"\"}")?;
    let (start, digits) = text.split_at_checked(text.len().checked_sub(2 * size_of::<Hash>())?)?;
    let mut hash = NOTHING;
    hex::decode_to_slice(digits, &mut hash).ok()?;
    start.ends_with(FIELD).then_some(hash)
}

fn hash(text: &[u8]) -> Hash {
    Sha256::digest(text).into()
}

fn trimmed(line: &[u8]) -> &[u8] {
    line.strip_suffix(b"\n").unwrap_or(line)
}

/// Hash of the last line of a file that is in a chain.
fn last_of(path: &Path) -> Option<Hash> {
    let mut last = None;
    let look = |line: &[u8]| {
        let text = trimmed(line);
        last = named(text).map(|_| hash(text)).or(last);
    };
    // A file that is not there has no line, nor has a device.
    Tail::open(path, 4 * MAX_LINE as u64).ok()?.each_line(look).ok()?;
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lines as the writers after each other leave them.
    fn write(path: &Path, lines: &[u8]) {
        let mut text = fs::read(path).unwrap_or_default();
        Chain::after(path).link(lines, &mut text);
        fs::write(path, text).expect("written");
    }

    fn verified(files: &[&Path]) -> Verified {
        let files: Vec<PathBuf> = files.iter().map(|path| path.to_path_buf()).collect();
        verify(&files, None).expect("readable")
    }

    #[test]
    fn a_chain_goes_on_over_restarts_and_renamed_files_and_stays_json() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("audit.jsonl");
        write(&path, b"{\"a\":1}\n{\"a\":2}\n");
        write(&path, b"{\"a\":3}\n");
        // What is older, or no log, is not what it was renamed to.
        fs::write(folder.path().join("audit.jsonl.9"), "{}\n").expect("written");
        let renamed = folder.path().join("audit.jsonl-20261224");
        fs::rename(&path, &renamed).expect("moved");
        assert_eq!(super::renamed(&path).as_ref(), Some(&renamed));
        write(&path, b"{\"a\":4}\n");
        let found = verified(&[&renamed, &path]);
        assert_eq!((found.lines, found.begins.len(), found.unchained), (4, 0, 0), "{found:?}");
        assert!(found.faults.is_empty(), "{found:?}");
        let alone = verified(&[&path]);
        assert!(alone.lines == 1 && alone.begins_inside && !found.begins_inside, "older files may be gone");
        let begins = verified(&[&path, &renamed]).begins;
        assert_eq!(begins, [format!("{}:1", renamed.display())], "in the wrong order");
        let line: serde_json::Value = serde_json::from_slice(&fs::read(&path).expect("a log")).expect("JSON");
        assert_eq!((&line["a"], line["previous"].as_str().map(str::len)), (&4.into(), Some(64)));
    }

    #[test]
    fn a_line_that_was_changed_removed_added_or_stripped_is_found() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("audit.jsonl");
        write(&path, b"{\"a\":1}\n{\"a\":2}\n{\"a\":3}\n{\"a\":4}\n");
        let text = fs::read_to_string(&path).expect("a log");
        let lines: Vec<&str> = text.lines().collect();
        let with = |lines: &[&str]| {
            fs::write(&path, lines.join("\n") + "\n").expect("written");
            verified(&[&path]).faults
        };
        assert!(with(&lines).is_empty());
        let changed = lines[1].replace(":2", ":9");
        let third = |fault: &str| vec![format!("{}:3 {fault}", path.display())];
        let before = |number| {
            let why = "one of them, or what was between them, was changed";
            third(&format!("does not follow on {}:{number}: {why}", path.display()))
        };
        assert_eq!(with(&[lines[0], &changed, lines[2], lines[3]]), before(2));
        assert_eq!(with(&[lines[0], lines[1], lines[3]]), before(2));
        assert_eq!(with(&[lines[0], lines[1], lines[1], lines[2], lines[3]]), before(2));
        assert_eq!(
            with(&[lines[0], lines[1], "{\"a\":3}"]),
            third("does not say which line it follows on: an earlier release wrote it, or somebody else")
        );
        assert_eq!(with(&[lines[0], "{\"a", lines[2]]), before(1), "it hides behind half a line");
    }

    #[test]
    fn half_lines_and_lines_of_earlier_releases_are_no_faults() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("audit.jsonl");
        fs::write(&path, "{\"a\":1}\n{\"a\":2}\n").expect("written");
        write(&path, b"{\"a\":3}\n");
        // Killed while it wrote, twice; the next process ends the line.
        let mut text = fs::read(&path).expect("a log");
        text.extend_from_slice(b"{\"a\":\n{\"a\":");
        fs::write(&path, &text).expect("written");
        let mut chain = Chain::after(&path);
        text.push(b'\n');
        chain.link(b"{\"a\":4}\n", &mut text);
        fs::write(&path, &text).expect("written");
        let found = verified(&[&path]);
        assert_eq!((found.unchained, found.cut.len(), found.lines), (2, 2, 2), "{found:?}");
        assert!(found.faults.is_empty(), "{found:?}");
        let known = verify(&[path], Some(&found.last.to_uppercase())).expect("readable");
        assert!(known.has_known && !found.has_known);
        fs::write(folder.path().join("packed"), [0x1f, 0x8b, 8, 0, b'\n', 7]).expect("written");
        assert!(verify(&[folder.path().join("packed")], None).is_err(), "it must not pass for a log without faults");
    }
}
