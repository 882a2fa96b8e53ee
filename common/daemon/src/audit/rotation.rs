//! Finds and opens the files that logrotate leaves beside a log.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;

use crate::files;

/// The first bytes of a gzip file (RFC 1952).
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// Larger numbers in a suffix are dates.
const MAX_ROTATION_INDEX: u64 = 1_000;

/// Returns the rotated files of the log at `path`, newest first.
///
/// Their names add an index or a date to the log's name, as in `audit.jsonl.2.gz` or `audit.jsonl-20260131`.
/// Modification times are ignored, because compression may change them.
pub fn rotations(path: &Path) -> Vec<PathBuf> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let entries = fs::read_dir(files::parent_dir(path)).into_iter().flatten().flatten();
    let ranked = entries.filter_map(|entry| {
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
    ranked.into_iter().map(|(.., path)| path).collect()
}

/// Returns a reader of the decompressed contents if `file` is in gzip format.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn decompress(file: &File) -> io::Result<Option<impl Read + use<>>> {
    let mut magic = [0; 2];
    file.read_at(&mut magic, 0)?;
    (magic == GZIP_MAGIC).then(|| file.try_clone().map(MultiGzDecoder::new)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_rotations_newest_first() {
        for expected in [["a.1", "a.2", "a.10.gz"], ["a-20260201", "a-20260131.gz", "a-20251231.gz"]] {
            let dir = tempfile::tempdir().unwrap();
            for name in expected.into_iter().chain(["a", "a.opa", "a.opa.1", "ab.1", "a.3.xz"]) {
                fs::write(dir.path().join(name), "").unwrap();
            }
            fs::write(dir.path().join(format!("{}.gz", expected[0])), "").unwrap();
            assert_eq!(rotations(&dir.path().join("a")), expected.map(|name| dir.path().join(name)));
        }
    }
}
