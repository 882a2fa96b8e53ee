//! Checks that a measurement included the cost of auditing.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;

use crate::lab::wait_for;

const FILE_NAME: &str = "audit.jsonl";
/// Time for a supervisor to end the last calls and write their records.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// A supervisor's audit log, with its rotated files.
#[derive(Clone)]
pub(super) struct AuditLog {
    dir: PathBuf,
}

impl AuditLog {
    pub(super) fn in_dir(dir: &Path) -> Self {
        Self { dir: dir.to_owned() }
    }

    /// Waits for `count` full records of `kind`, and then empties the log, which would otherwise reach gigabytes.
    pub(super) fn take(&self, kind: &str, count: usize) -> anyhow::Result<()> {
        wait_for("audit records", WRITE_TIMEOUT, || self.check(kind, count))?;

        // The supervisor has the log open in append mode.
        for file in self.files()? {
            fs::File::create(file)?;
        }
        Ok(())
    }

    /// Returns the size of all files, in bytes.
    pub(super) fn size(&self) -> anyhow::Result<u64> {
        // A rotation can rename a file after it was listed.
        wait_for("the audit log's size", WRITE_TIMEOUT, || {
            self.files()?.iter().map(|file| Ok(file.metadata()?.len())).sum()
        })
    }

    /// Summaries do not count, because they are cheaper than the records that they replace.
    fn check(&self, kind: &str, count: usize) -> anyhow::Result<()> {
        let field = format!("\"kind\":\"{kind}\",\"");
        let mut records = 0;
        for file in self.files()? {
            records += fs::read_to_string(file)?.matches(&field).count();
        }

        ensure!(
            records >= count,
            "found only {records} of {count} full records; if the audit budget is spent, free space in /var/tmp or \
             lower --rounds or --seconds"
        );
        Ok(())
    }

    fn files(&self) -> anyhow::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(FILE_NAME) {
                files.push(entry.path());
            }
        }
        Ok(files)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_only_new_full_records() {
        let dir = tempfile::tempdir().unwrap();
        let request = r#"{"kind":"request","verdict":"allow"}"#;
        let summary = r#"{"kind":"summary","verdict":"allow","count":9}"#;
        fs::write(dir.path().join("audit.jsonl-20260131T235959_000001"), request).unwrap();
        fs::write(dir.path().join("audit.jsonl"), [request, summary].join("\n")).unwrap();

        let log = AuditLog::in_dir(dir.path());
        assert!(log.check("request", 3).is_err());

        log.take("request", 2).unwrap();
        assert!(log.check("request", 1).is_err());
    }
}
