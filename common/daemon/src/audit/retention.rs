//! Limits on the size of a log, and the records that the writer adds to the chain when it enforces them.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use nova_audit::{LogRecord, RetentionLimit};

use super::chain::last_hash;
use super::rotation::{first_record_time, own_rotations};
use crate::config::{Section, value};
use crate::files::unless_missing;

const DEFAULT_ROTATE_BYTES: u64 = 64 << 20;
/// A file exceeds its limit by up to one write, which is about this size.
const MIN_ROTATE_BYTES: u64 = 1 << 20;
const MAX_BYTES: u64 = 1 << 50;
const MAX_RETAIN_DAYS: u32 = 36_500;
const DAY: Duration = Duration::from_hours(24);

/// When a log is rotated, and when its rotated files are deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogLimits {
    /// Size in bytes at which the log is rotated. With `None`, the writer neither renames nor deletes files.
    pub rotate_bytes: Option<u64>,
    /// Maximum total size of the rotated files, in bytes.
    pub retain_bytes: Option<u64>,
    /// How long a rotated file is kept after its last write.
    pub retain_age: Option<Duration>,
    /// Hours after its last write during which `retain_bytes` spares a file, so that no flood deletes recent records.
    pub retain_min_hours: Option<u32>,
}

impl LogLimits {
    /// Reads `rotate_bytes`, `retain_bytes`, `retain_days` and `retain_min_hours` from `[audit]`.
    pub fn parse(section: &mut Section<'_>) -> Self {
        let rotate = section.optional("rotate_bytes", value::number(0..=MAX_BYTES)).unwrap_or(DEFAULT_ROTATE_BYTES);
        let retain_bytes = section.optional("retain_bytes", value::number(1..=MAX_BYTES));
        let retain_days = section.optional("retain_days", value::id(1..=MAX_RETAIN_DAYS));
        let max_hours = 24 * retain_days.unwrap_or(MAX_RETAIN_DAYS);
        let retain_min_hours = section.optional("retain_min_hours", value::id(1..=max_hours));

        if (1..MIN_ROTATE_BYTES).contains(&rotate) {
            let remedy = format!("use at least {MIN_ROTATE_BYTES}, or 0 to turn rotation off");
            section.reject("rotate_bytes", "is too small", remedy);
        }

        if retain_bytes.is_some_and(|bytes| bytes < 2 * rotate) {
            let remedy = format!("use at least {}, or lower rotate_bytes", 2 * rotate);
            section.reject("retain_bytes", "is less than twice rotate_bytes", remedy);
        }

        for key in ["retain_bytes", "retain_days"] {
            if rotate == 0 && section.has(key) {
                section.reject(key, "has no effect without rotation", "remove it, or remove rotate_bytes = 0");
            }
        }

        if retain_min_hours.is_some() && retain_bytes.is_none() {
            section.reject("retain_min_hours", "has no effect without retain_bytes", "remove it, or set retain_bytes");
        }

        let retain_age = retain_days.map(|days| DAY * days);
        Self { rotate_bytes: Some(rotate).filter(|bytes| *bytes > 0), retain_bytes, retain_age, retain_min_hours }
    }

    /// Returns whether the log must be rotated regardless of its size, so that the records of a quiet log also expire.
    pub(super) fn is_due_by_age(&self, path: &Path, now: SystemTime) -> bool {
        self.retain_age.is_some() && first_record_time(path).is_some_and(|first| age(first, now) >= DAY)
    }

    /// Returns the files to delete, oldest first, with their records. A file is never deleted before an older one.
    pub(super) fn expired(&self, path: &Path, now: SystemTime) -> io::Result<Vec<(PathBuf, LogRecord)>> {
        let mut files = Vec::new();
        let mut expired = Vec::new();

        if self.retain_bytes.is_some() || self.retain_age.is_some() {
            for (_, file) in own_rotations(path)? {
                let metadata = unless_missing(fs::symlink_metadata(&file))?.filter(fs::Metadata::is_file);
                files.extend(metadata.map(|metadata| (file, metadata)));
            }
        }

        let mut total: u64 = files.iter().map(|(_, metadata)| metadata.len()).sum();
        for (path, metadata) in files {
            let size = metadata.len();
            let age = age(metadata.modified()?, now);
            let is_recent = self.retain_min_hours.is_some_and(|hours| age < Duration::from_hours(hours.into()));
            let reason = if !is_recent && self.retain_bytes.is_some_and(|limit| total > limit) {
                RetentionLimit::RetainBytes
            } else if self.retain_age.is_some_and(|limit| age >= limit) {
                RetentionLimit::RetainDays
            } else {
                break;
            };

            total -= size;
            let file = file_name(&path);
            let last_hash = last_hash(&path)?;
            expired.push((
                path,
                LogRecord::Deleted { time: timestamp(now), file, size, last_hash, reason: reason.into() },
            ));
        }

        Ok(expired)
    }
}

/// Returns the record of a rotation that has moved `size` bytes to `path`.
pub(super) fn rotation_record(path: &Path, size: u64, now: SystemTime) -> LogRecord {
    LogRecord::Rotated { time: timestamp(now), file: file_name(path), size }
}

impl Default for LogLimits {
    fn default() -> Self {
        Self { rotate_bytes: Some(DEFAULT_ROTATE_BYTES), retain_bytes: None, retain_age: None, retain_min_hours: None }
    }
}

fn age(time: SystemTime, now: SystemTime) -> Duration {
    now.duration_since(time).unwrap_or_default()
}

pub(super) fn timestamp(time: SystemTime) -> String {
    humantime::format_rfc3339_micros(time).to_string()
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use serde_json::Value;

    use super::*;
    use crate::audit::output::LogFile;
    use crate::audit::{VerifyReport, rotations, verify_log};
    use crate::config::Document;

    /// Every batch of [`write`] fills a file.
    const ROTATE: LogLimits =
        LogLimits { rotate_bytes: Some(2000), retain_bytes: None, retain_age: None, retain_min_hours: None };

    fn write(path: &Path, limits: LogLimits, batches: usize) {
        let mut log = LogFile::open(path).unwrap().chained(limits);
        for _ in 0..batches {
            log.enqueue(format!("{{\"time\":\"{}\"}}\n", timestamp(SystemTime::now())).repeat(20).as_bytes());
            assert!(log.write().is_none());
        }
    }

    fn read(path: &Path) -> (VerifyReport, Vec<Value>) {
        let mut records = Vec::new();
        let report = verify_log(&[path.to_owned()], None, |_, _, line| {
            records.push(serde_json::from_slice(line).unwrap());
        });
        (report.unwrap(), records)
    }

    fn is_complete(path: &Path) -> bool {
        let (report, _) = read(path);
        report.faults.is_empty() && (!report.begins_inside || report.deleted_start.is_some())
    }

    #[test]
    fn chain_spans_restarts_and_logrotate() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        write(&path, ROTATE, 2);

        // A crash just after a rename leaves no current file either.
        fs::rename(&path, dir.path().join("audit.jsonl.1")).unwrap();
        write(&dir.path().join("audit.jsonl-b"), ROTATE, 1);
        write(&path, ROTATE, 2);
        let (report, _) = read(&path);
        assert!(is_complete(&path) && (report.files, report.lines) == (6, 84), "{report:?}");

        let shuffled = [vec![path.clone()], rotations(&path)].concat();
        assert_eq!(verify_log(&shuffled, None, |_, _, _| {}).unwrap().faults, [""; 0]);
    }

    #[test]
    fn rotates_target_of_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("link");
        fs::create_dir(dir.path().join("logs")).unwrap();
        std::os::unix::fs::symlink("logs/audit.jsonl", &path).unwrap();
        write(&path, ROTATE, 2);
        assert!(path.is_symlink() && read(&path).0.files == 3);
        assert_eq!(fs::read_dir(dir.path().join("logs")).unwrap().count(), 3);
    }

    #[test]
    fn failed_rotation_warns_and_keeps_writing() {
        let dir = tempfile::tempdir().unwrap();
        // No room for a suffix within NAME_MAX.
        let path = dir.path().join("a".repeat(250));
        let mut log = LogFile::open(&path).unwrap().chained(ROTATE);
        for _ in 0..2 {
            log.enqueue(&b"{\"a\":1}\n".repeat(50));
            assert!(log.write().is_none() && log.health().is_healthy());
        }

        assert!(log.health().maintenance_warning().is_some());
        assert_eq!(read(&path).0.lines, 100);
    }

    #[test]
    fn records_deletions_and_spares_other_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let other = dir.path().join("audit-b");
        write(&other, ROTATE, 3);
        write(&path, ROTATE, 5);
        let oldest = rotations(&path).pop().unwrap();
        let size = fs::metadata(&oldest).unwrap().len();
        let last = crate::audit::chain::verify(std::slice::from_ref(&oldest), None).unwrap().last;
        let foreign = ["audit.1", "audit-20200101"].map(|name| dir.path().join(name));
        foreign.iter().for_each(|file| fs::write(file, "").unwrap());
        write(&path, LogLimits { retain_bytes: Some(7000), ..ROTATE }, 1);
        assert!(foreign.iter().all(|file| file.exists()) && rotations(&other).len() == 3);
        assert_eq!(own_rotations(&path).unwrap().len(), 2);

        let record = read(&path).1.into_iter().find(|record| record["kind"] == "deleted").unwrap();
        assert!(record["file"] == file_name(&oldest) && record["size"] == size && record["last_hash"] == last);
        assert!(is_complete(&path));
    }

    #[test]
    fn size_limit_spares_recent_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let limits = LogLimits { retain_bytes: Some(4000), retain_min_hours: Some(24), ..ROTATE };
        write(&path, limits, 8);
        let files = rotations(&path);
        assert_eq!(files.len(), 8);

        File::open(&files[7]).unwrap().set_modified(SystemTime::now() - 2 * DAY).unwrap();
        write(&path, limits, 1);
        assert_eq!(rotations(&path)[1..], files[..7]);
    }

    #[test]
    fn expires_old_files_and_rotates_quiet_log() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        write(&path, ROTATE, 3);
        let files = rotations(&path);
        let long_ago = SystemTime::now() - 3 * DAY;
        for index in [0, 2] {
            File::open(&files[index]).unwrap().set_modified(long_ago).unwrap();
        }
        let limits = LogLimits { retain_age: Some(2 * DAY), ..LogLimits::default() };
        write(&path, limits, 1);
        assert!(rotations(&path) == files[..2] && is_complete(&path));

        let quiet = dir.path().join("quiet");
        let mut log = LogFile::open(&quiet).unwrap().chained(limits);
        log.enqueue(format!("{{\"time\":\"{}\"}}\n", timestamp(long_ago)).as_bytes());
        assert!(log.write().is_none() && rotations(&quiet).len() == 1);
    }

    #[test]
    fn detects_any_removed_or_truncated_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        write(&path, LogLimits { retain_bytes: Some(10_000), ..ROTATE }, 8);
        assert!(is_complete(&path) && read(&path).0.begins_inside && rotations(&path).len() == 3);

        for file in rotations(&path) {
            let text = fs::read_to_string(&file).unwrap();
            fs::remove_file(&file).unwrap();
            assert!(!is_complete(&path), "removed {file:?}");

            for rest in ["", text.split_once('\n').unwrap().1, text.trim_end().rsplit_once('\n').unwrap().0] {
                fs::write(&file, rest).unwrap();
                assert!(!is_complete(&path), "truncated {file:?}");
            }

            fs::write(&file, text).unwrap();
        }
    }

    #[test]
    fn rejects_ineffective_limits() {
        let parse = |keys: &str| {
            let text = format!("[audit]\n{keys}");
            let document = Document::new(&text, Path::new("a.toml"));
            let mut section = document.section("audit");
            let limits = LogLimits::parse(&mut section);
            section.finish();
            document.finish().ok().map(|()| limits)
        };
        assert_eq!(parse(""), Some(LogLimits::default()));
        assert_eq!(parse("rotate_bytes = 0").unwrap().rotate_bytes, None);
        assert_eq!(parse("retain_days = 2").unwrap().retain_age, Some(2 * DAY));

        for keys in
            ["retain_min_hours = 1", "rotate_bytes = 64", "retain_bytes = 1000", "rotate_bytes = 0\nretain_days = 1"]
        {
            assert_eq!(parse(keys), None, "{keys}");
        }
    }
}
