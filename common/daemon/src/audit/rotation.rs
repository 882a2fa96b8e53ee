//! Names, finds and opens the rotated files of a log: the writer's own, and those that logrotate leaves.
//!
//! The writer appends the UTC time, as in `audit.jsonl-20260131T235959_000001`, and never renames that file again.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use flate2::read::MultiGzDecoder;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use crate::files;

/// The first bytes of a gzip file (RFC 1952).
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// Larger numbers in a suffix are dates.
const MAX_ROTATION_INDEX: u64 = 1_000;
/// Number of bytes at the start of a file to search for a timestamp.
const HEAD_LEN: u64 = 16 * 1024;

/// Returns the rotated files of the log at `path`, newest first.
///
/// Their names add an index or a date to the log's name, as in `audit.jsonl.2.gz` or `audit.jsonl-20260131`.
/// Modification times are ignored, because compression may change them. So are symbolic links, which could lead to the
/// log of another writer.
pub fn rotations(path: &Path) -> Vec<PathBuf> {
    let path = &resolve(path);
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let entries = fs::read_dir(files::parent_dir(path)).into_iter().flatten().flatten();
    let ranked = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file())).filter_map(|entry| {
        let other = entry.file_name().into_string().ok()?;
        let suffix = other.strip_prefix(&*name)?.strip_prefix(['.', '-'])?.trim_end_matches(".gz");
        let number: u64 = suffix.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()?;
        let is_readable = suffix.bytes().all(|byte| byte.is_ascii_digit() || b"-_T".contains(&byte));
        is_readable.then(|| (number.min(MAX_ROTATION_INDEX), Reverse(suffix.to_owned()), entry.path()))
    });

    let mut ranked: Vec<_> = ranked.collect();
    ranked.sort();

    // While a file is being compressed, both copies exist, and only the first is complete.
    ranked.dedup_by(|later, first| later.1 == first.1);
    let own = ranked.iter().filter(|(_, Reverse(suffix), _)| parse_suffix(suffix).is_some()).count();
    let mut paths: Vec<_> = ranked.into_iter().map(|(.., path)| path).collect();

    // The names do not say how the writer's files and logrotate's interleave.
    if own > 0 && own < paths.len() {
        paths.sort_by_cached_key(|path| Reverse(first_record_time(path)));
    }

    paths
}

/// Returns the files that the writer of the log at `path` rotated, oldest first, with the times in their names.
pub(super) fn own_rotations(path: &Path) -> io::Result<Vec<(SystemTime, PathBuf)>> {
    let path = resolve(path);
    let prefix = format!("{}-", path.file_name().unwrap_or_default().to_string_lossy());
    let mut found = Vec::new();
    for entry in fs::read_dir(files::parent_dir(&path))? {
        let entry = entry?;
        let time = entry.file_name().to_str().and_then(|name| parse_suffix(name.strip_prefix(&prefix)?));
        found.extend(time.map(|time| (time, entry.path())));
    }

    found.sort();
    Ok(found)
}

/// Returns whether the writer chose this name, which therefore always refers to the same file.
pub(super) fn has_final_name(path: &Path) -> bool {
    path.to_string_lossy().rsplit_once('-').is_some_and(|(_, suffix)| parse_suffix(suffix).is_some())
}

/// Renames the log without replacing any file, and returns its new path.
pub(super) fn rename(path: &Path, now: SystemTime) -> io::Result<PathBuf> {
    // Names must keep their order when the clock is set back.
    let time = own_rotations(path)?.last().map_or(now, |(newest, _)| now.max(*newest + Duration::from_micros(1)));
    let from = resolve(path);
    if from.is_symlink() {
        return Err(io::Error::other("its path is a symlink to another symlink"));
    }

    let mut to = from.clone();
    let suffix = humantime::format_rfc3339_micros(time).to_string().replace(['-', ':', 'Z'], "").replace('.', "_");
    to.as_mut_os_string().push(format!("-{suffix}"));

    match renameat_with(CWD, &from, CWD, &to, RenameFlags::NOREPLACE) {
        // NFS lacks the flag. The name is later than any in the directory, and the log's lock excludes other writers.
        Err(Errno::INVAL) => fs::rename(&from, &to)?,
        result => result?,
    }

    Ok(to)
}

/// Returns the time of the first record that has one, or `None` if the file is empty or unreadable.
pub(super) fn first_record_time(path: &Path) -> Option<SystemTime> {
    let file = files::open(path).ok()?;
    let mut head = Vec::new();
    match decompress(&file).ok()? {
        Some(contents) => contents.take(HEAD_LEN).read_to_end(&mut head).ok()?,
        None => file.take(HEAD_LEN).read_to_end(&mut head).ok()?,
    };

    let head = String::from_utf8_lossy(&head);
    head.split("\"time\":\"").skip(1).find_map(|rest| humantime::parse_rfc3339(rest.split_once('"')?.0).ok())
}

/// Follows one symlink, even a dangling one, because a log is rotated beside its target.
pub(super) fn resolve(path: &Path) -> PathBuf {
    fs::read_link(path).map_or_else(|_| path.to_owned(), |target| files::parent_dir(path).join(target))
}

fn parse_suffix(suffix: &str) -> Option<SystemTime> {
    let shape = suffix.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
    let text = shape.eq(*b"00000000T000000_000000").then_some(suffix)?;
    let [year, month, day_and_hour, minute, second, micros] =
        [0..4, 4..6, 6..11, 11..13, 13..15, 16..22].map(|range| &text[range]);
    humantime::parse_rfc3339(&format!("{year}-{month}-{day_and_hour}:{minute}:{second}.{micros}Z")).ok()
}

/// Returns a reader of the decompressed contents if `file` is in gzip format.
///
/// # Errors
/// Fails if the file cannot be read.
pub(super) fn decompress(file: &File) -> io::Result<Option<impl Read + use<>>> {
    let mut magic = [0; 2];
    file.read_at(&mut magic, 0)?;
    if magic != GZIP_MAGIC {
        return Ok(None);
    }

    // The clone shares its offset with `file`, which may have been read before.
    let mut file = file.try_clone()?;
    file.rewind()?;
    Ok(Some(MultiGzDecoder::new(file)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_ordered_when_clock_goes_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        for seconds in [90, 90, 30] {
            fs::write(&path, "").unwrap();
            rename(&path, SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)).unwrap();
        }
        assert_eq!(rotations(&path), [2, 1, 0].map(|n| dir.path().join(format!("a-19700101T000130_00000{n}"))));
    }

    #[test]
    fn lists_rotations_newest_first() {
        for expected in [["a.1", "a.2", "a.10.gz"], ["a-20260201", "a-20260131.gz", "a-20251231.gz"]] {
            let dir = tempfile::tempdir().unwrap();
            for name in expected.into_iter().chain(["a", "a.opa", "a.opa.1", "ab.1", "a.3.xz"]) {
                fs::write(dir.path().join(name), "").unwrap();
            }
            fs::write(dir.path().join(format!("{}.gz", expected[0])), "").unwrap();
            std::os::unix::fs::symlink("ab.1", dir.path().join("a.4")).unwrap();
            assert_eq!(rotations(&dir.path().join("a")), expected.map(|name| dir.path().join(name)));
        }
    }
}
