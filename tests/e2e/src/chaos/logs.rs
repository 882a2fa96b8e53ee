//! Follows the audit logs and the upstream's records while they grow.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use nova_programs::now_ms;
use serde::Deserialize;

use crate::lab::spawn::run;

const CURRENT_FILE: &str = "audit.jsonl";
const ROTATED_PREFIX: &str = "audit.jsonl-";

/// The fields of an audit record that the checks use.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct AuditRecord {
    pub(super) time: String,
    pub(super) kind: String,
    pub(super) decision_id: String,
    pub(super) direction: String,
    pub(super) workload: String,
    pub(super) src: String,
    pub(super) path: String,
    pub(super) verdict: String,
    pub(super) status: u16,
    pub(super) bytes_in: u64,
    pub(super) count: u64,
}

/// A request that an app or the external upstream received.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Delivery {
    pub(super) target: String,
    pub(super) headers: Vec<(String, String)>,
}

/// A position in a file that is being appended to.
#[derive(Default)]
pub(super) struct LineCursor {
    offset: u64,
}

/// Reads the audit log of one supervisor across its rotations, and verifies each file when it is complete.
pub(super) struct AuditLog {
    dir: PathBuf,
    /// The program with `audit verify`.
    supervisor: PathBuf,
    /// The position in the oldest file that has not been read to its end.
    cursor: LineCursor,
    /// The rotated files that have been read and still exist, oldest first.
    finished: VecDeque<RotatedFile>,
}

struct RotatedFile {
    path: PathBuf,
    finished_ms: u64,
}

/// The additions to an audit log.
#[derive(Default)]
pub(super) struct LogUpdate {
    pub(super) lines: String,
    /// Number of files that were rotated.
    pub(super) rotations: u64,
    /// The output of `audit verify` for each of them that failed it.
    pub(super) chain_errors: Vec<String>,
}

impl LineCursor {
    /// Returns the complete lines that `file` has gained.
    pub(super) fn read(&mut self, mut file: File) -> anyhow::Result<String> {
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(self.offset))?;
        file.read_to_end(&mut bytes)?;

        let complete_len = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |index| index + 1);
        self.offset += complete_len as u64;
        Ok(String::from_utf8_lossy(&bytes[..complete_len]).into_owned())
    }
}

impl AuditLog {
    pub(super) fn new(dir: &Path, supervisor: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            supervisor: supervisor.to_owned(),
            cursor: LineCursor::default(),
            finished: VecDeque::new(),
        }
    }

    /// Returns what was written since the last call.
    pub(super) fn read(&mut self) -> anyhow::Result<LogUpdate> {
        let mut update = LogUpdate::default();

        loop {
            // If no rotated file is left after it has been opened, it is the file that the cursor refers to.
            let current = File::open(self.dir.join(CURRENT_FILE));

            let Some(rotated) = self.next_rotated()? else {
                match current {
                    Ok(file) => update.lines += &self.cursor.read(file)?,
                    // It has been renamed, and its successor does not exist yet.
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    Err(error) => return Err(error).context(CURRENT_FILE),
                }
                return Ok(update);
            };

            update.lines += &std::mem::take(&mut self.cursor).read(File::open(&rotated)?)?;
            update.rotations += 1;
            update.chain_errors.extend(self.verify(&rotated));
            self.finished.push_back(RotatedFile { path: rotated, finished_ms: now_ms() });
        }
    }

    /// Verifies the file that has not been rotated, and returns the error.
    pub(super) fn verify_current(&self) -> Option<String> {
        self.verify(&self.dir.join(CURRENT_FILE))
    }

    /// Deletes the files that were read before `time_ms`. The newest one stays, since the next is verified with it.
    pub(super) fn delete_before(&mut self, time_ms: u64) -> anyhow::Result<()> {
        while self.finished.len() > 1
            && let Some(file) = self.finished.pop_front_if(|file| file.finished_ms < time_ms)
        {
            fs::remove_file(&file.path).with_context(|| file.path.display().to_string())?;
        }
        Ok(())
    }

    /// Copies the files that have not been deleted to `dir`.
    pub(super) fn copy_to(&self, dir: &Path) -> anyhow::Result<()> {
        fs::create_dir_all(dir)?;

        for path in self.rotated_files()?.into_iter().chain([self.dir.join(CURRENT_FILE)]) {
            let name = path.file_name().context("the log has no name")?;
            fs::copy(&path, dir.join(name)).with_context(|| path.display().to_string())?;
        }
        Ok(())
    }

    /// Verifies `file` and its link to the previous one, and returns the error.
    fn verify(&self, file: &Path) -> Option<String> {
        let mut verify = Command::new(&self.supervisor);
        verify.args(["audit", "verify"]).arg(file);

        if let Some(previous) = self.finished.back() {
            verify.arg(&previous.path).arg("--partial");
        }
        run(&mut verify).err().map(|error| format!("{error:#}"))
    }

    fn next_rotated(&self) -> anyhow::Result<Option<PathBuf>> {
        let last_finished = self.finished.back().map(|file| &file.path);
        Ok(self.rotated_files()?.into_iter().find(|path| Some(path) > last_finished))
    }

    /// Returns the rotated files, oldest first.
    fn rotated_files(&self) -> anyhow::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(ROTATED_PREFIX) {
                paths.push(entry.path());
            }
        }

        paths.sort();
        Ok(paths)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_each_line_once_across_rotations() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let current = dir.path().join(CURRENT_FILE);
        let mut log = AuditLog::new(dir.path(), Path::new("false"));

        fs::write(&current, "a\nb")?;
        assert_eq!(log.read()?.lines, "a\n");

        fs::write(dir.path().join("audit.jsonl-1"), "a\nbb\n")?;
        fs::write(dir.path().join("audit.jsonl-2"), "c\n")?;
        fs::write(&current, "d\n")?;

        let update = log.read()?;
        assert_eq!(update.lines, "bb\nc\nd\n");
        assert_eq!(update.chain_errors.len(), 2);

        log.delete_before(u64::MAX)?;
        assert_eq!(log.rotated_files()?, [dir.path().join("audit.jsonl-2")]);
        assert_eq!(log.read()?.lines, "");
        Ok(())
    }
}
