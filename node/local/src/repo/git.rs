//! Runs Git's plumbing commands, and parses their output.

use std::ffi::OsStr;
use std::fmt;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use anyhow::{Context, bail, ensure};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};

/// Turns off the settings with which a repository can make plumbing commands run a program.
pub(super) const SAFE_OPTIONS: [&str; 6] =
    ["--no-pager", "--no-replace-objects", "-c", "core.fsmonitor=", "-c", "core.hooksPath=/dev/null"];
/// The author of commits that the user has not made.
pub(super) const AUTHOR: &str = "nova";
pub(super) const AUTHOR_EMAIL: &str = "nova@nova.invalid";
/// Maximum length of quoted error output, in characters.
const MAX_ERROR_LEN: usize = 500;

/// The hexadecimal SHA-1 or SHA-256 hash of an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ObjectId(String);

/// An entry of an index.
pub(super) struct IndexEntry {
    pub(super) path: PathBuf,
    pub(super) id: ObjectId,
    mode: String,
    stage: String,
    /// Whether it has the skip-worktree bit, as outside a sparse checkout.
    pub(super) is_skipped: bool,
    /// Whether it has the assume-unchanged bit.
    pub(super) is_assumed: bool,
}

/// A repository in which commands can be run.
pub(super) trait Git {
    /// Runs a command with `input`, and returns its output.
    fn pipe(&self, args: &[&str], input: &[u8]) -> anyhow::Result<Vec<u8>>;

    /// Returns the output of a command, without the final newline.
    fn run(&self, args: &[&str]) -> anyhow::Result<String> {
        Ok(String::from_utf8_lossy(&self.pipe(args, b"")?).trim_end_matches('\n').to_owned())
    }

    /// Returns the object that `revision` names, if there is one.
    fn find(&self, revision: &str) -> anyhow::Result<Option<ObjectId>> {
        let output = self.pipe(&["cat-file", "--batch-check=%(objectname)"], &lines([revision]))?;
        Ok(ObjectId::parse(String::from_utf8_lossy(&output).trim_end()).ok())
    }

    /// Returns whether `commit` exists, and has exactly the files of `tree`.
    fn has_tree(&self, commit: Option<&ObjectId>, tree: &ObjectId) -> anyhow::Result<bool> {
        let Some(commit) = commit else { return Ok(false) };
        Ok(self.find(&format!("{commit}^{{tree}}"))?.as_ref() == Some(tree))
    }

    fn read_index(&self) -> anyhow::Result<Vec<IndexEntry>> {
        let output = self.pipe(&["ls-files", "-z", "--stage", "-v"], b"")?;
        let entries: Option<Vec<_>> = split(&output).map(IndexEntry::parse).collect();
        entries.context("git listed an invalid index entry")
    }

    /// Fills the index, without timestamps or flags.
    fn write_index(&self, entries: &[IndexEntry]) -> anyhow::Result<()> {
        let mut input = Vec::new();
        for IndexEntry { mode, id, stage, path, .. } in entries {
            write!(input, "{mode} {id} {stage}\t")?;
            input.extend(join_paths([path]));
        }

        self.pipe(&["update-index", "-z", "--index-info"], &input).map(drop)
    }

    /// Sets the skip-worktree bit, so that missing files do not count as deleted.
    fn skip(&self, paths: &[&Path]) -> anyhow::Result<()> {
        if !paths.is_empty() {
            self.pipe(&["update-index", "--skip-worktree", "-z", "--stdin"], &join_paths(paths))?;
        }
        Ok(())
    }

    /// Lists the untracked files that are not ignored, and [nested repositories](is_repository).
    fn untracked(&self) -> anyhow::Result<Vec<PathBuf>> {
        Ok(split_paths(&self.pipe(&["ls-files", "-z", "--others", "--exclude-standard"], b"")?))
    }
}

impl ObjectId {
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let is_valid = matches!(text.len(), 40 | 64) && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        ensure!(is_valid, "invalid Git object ID");
        Ok(Self(text.to_ascii_lowercase()))
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn short(&self) -> &str {
        &self.0[..12]
    }
}

impl IndexEntry {
    pub(super) fn is_submodule(&self) -> bool {
        self.mode == "160000"
    }

    fn parse(record: &[u8]) -> Option<Self> {
        let tab = record.iter().position(|byte| *byte == b'\t')?;
        let fields: Vec<_> = str::from_utf8(&record[..tab]).ok()?.split(' ').collect();
        let [tag, mode, id, stage] = fields[..] else { return None };

        Some(Self {
            path: OsStr::from_bytes(&record[tab + 1..]).into(),
            id: ObjectId::parse(id).ok()?,
            mode: mode.to_owned(),
            stage: stage.to_owned(),
            is_skipped: matches!(tag, "S" | "s"),
            is_assumed: tag == "h",
        })
    }
}

/// Returns a `git` command for the working tree `dir`, outside the jail. It uses no transport, so a partial clone
/// fetches nothing.
pub(super) fn command(dir: &Path) -> Command {
    let mut command = Command::new("git");
    for (name, _) in std::env::vars_os() {
        if name.as_bytes().starts_with(b"GIT_") && !name.as_bytes().starts_with(b"GIT_CONFIG_") {
            command.env_remove(name);
        }
    }

    command.env("GIT_ALLOW_PROTOCOL", "").env("GIT_NO_LAZY_FETCH", "1");
    command.current_dir(dir).args(SAFE_OPTIONS);
    command
}

/// Runs a command to completion, and returns its output.
pub(super) fn output(command: &mut Command, input: File) -> anyhow::Result<Vec<u8>> {
    let output = command.stdin(input).output().context("failed to run git; install it")?;
    check_exit(output.status, &output.stderr)?;
    Ok(output.stdout)
}

/// Fails with the start of a command's error output, which may quote a guest.
pub(super) fn check_exit(status: ExitStatus, errors: &[u8]) -> anyhow::Result<()> {
    if status.success() {
        return Ok(());
    }

    let text: String = String::from_utf8_lossy(errors).trim().chars().take(MAX_ERROR_LEN).collect();
    ensure!(!text.is_empty(), "git failed ({status})");
    bail!("git: {}", nova_daemon::terminal::escape(&text.replace('\n', "; ")))
}

/// Returns a file to use as standard input. Unlike a pipe, it cannot deadlock with the output.
pub(super) fn input_file(contents: &[u8]) -> io::Result<File> {
    let mut file = File::from(memfd_create("input", MemfdFlags::CLOEXEC)?);
    file.write_all(contents)?;
    file.rewind()?;
    Ok(file)
}

/// Returns whether a result of [`Git::untracked`] is another repository.
pub(super) fn is_repository(path: &Path) -> bool {
    path.as_os_str().as_bytes().ends_with(b"/")
}

pub(super) fn lines(items: impl IntoIterator<Item = impl fmt::Display>) -> Vec<u8> {
    items.into_iter().flat_map(|item| format!("{item}\n").into_bytes()).collect()
}

/// Terminates each path with NUL.
pub(super) fn join_paths(paths: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Vec<u8> {
    paths.into_iter().flat_map(|path| [path.as_ref().as_bytes(), b"\0"].concat()).collect()
}

pub(super) fn split_paths(output: &[u8]) -> Vec<PathBuf> {
    split(output).map(|path| OsStr::from_bytes(path).into()).collect()
}

fn split(output: &[u8]) -> impl Iterator<Item = &[u8]> {
    output.split_inclusive(|byte| *byte == 0).filter_map(|record| record.strip_suffix(b"\0"))
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
