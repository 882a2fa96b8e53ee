//! Runs Git's plumbing commands, and parses their output.

use std::ffi::OsStr;
use std::fmt;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::{GitError, RepoError};
use crate::jail::JailedGit;

/// The options with which `git ls-files` lists untracked files.
pub(crate) const UNTRACKED: [&str; 2] = ["--others", "--exclude-standard"];

/// The hexadecimal SHA-1 or SHA-256 hash of an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ObjectId(String);

/// An entry of an index.
pub(crate) struct IndexEntry {
    pub(crate) path: PathBuf,
    pub(crate) id: ObjectId,
    mode: String,
    stage: String,
    /// Whether it has the skip-worktree bit, as outside a sparse checkout.
    pub(crate) is_skipped: bool,
    /// Whether it has the assume-unchanged bit.
    pub(crate) is_assumed: bool,
}

impl JailedGit {
    /// Returns the output of a command, without the final newline.
    pub(crate) fn run(&self, args: &[&str]) -> Result<String, RepoError> {
        Ok(String::from_utf8_lossy(&self.pipe(args, b"")?).trim_end_matches('\n').to_owned())
    }

    /// Like [`Self::run`], for a command whose exit code 1 means that there is no result.
    pub(crate) fn query(&self, args: &[&str]) -> Result<Option<String>, RepoError> {
        match self.run(args) {
            Err(RepoError::Git(error)) if error.is_no_result() => Ok(None),
            output => output.map(Some),
        }
    }

    /// Returns the object that `revision` names, if there is one.
    pub(crate) fn find(&self, revision: &str) -> Result<Option<ObjectId>, RepoError> {
        let output = self.pipe(&["cat-file", "--batch-check=%(objectname)"], &lines([revision]))?;
        Ok(ObjectId::parse(String::from_utf8_lossy(&output).trim_end()).ok())
    }

    /// Returns whether `commit` exists, and has exactly the files of `tree`.
    pub(crate) fn has_tree(&self, commit: Option<&ObjectId>, tree: &ObjectId) -> Result<bool, RepoError> {
        let Some(commit) = commit else { return Ok(false) };
        Ok(self.find(&format!("{commit}^{{tree}}"))?.as_ref() == Some(tree))
    }

    pub(crate) fn read_index(&self) -> Result<Vec<IndexEntry>, RepoError> {
        let output = self.pipe(&["ls-files", "-z", "--stage", "-v"], b"")?;
        let entries: Option<Vec<_>> = split(&output).map(IndexEntry::parse).collect();
        Ok(entries.ok_or(GitError::InvalidIndexEntry)?)
    }

    /// Fills the index, without timestamps or flags.
    pub(crate) fn write_index(&self, entries: &[IndexEntry]) -> Result<(), RepoError> {
        let mut input = Vec::new();
        for IndexEntry { mode, id, stage, path, .. } in entries {
            write!(input, "{mode} {id} {stage}\t")?;
            input.extend(join_paths([path]));
        }

        self.pipe(&["update-index", "-z", "--index-info"], &input).map(drop)
    }

    /// Sets the skip-worktree bit, so that missing files do not count as deleted.
    pub(crate) fn skip(&self, paths: &[&Path]) -> Result<(), RepoError> {
        if !paths.is_empty() {
            self.pipe(&["update-index", "--skip-worktree", "-z", "--stdin"], &join_paths(paths))?;
        }
        Ok(())
    }

    /// Lists the untracked files that are not ignored, and [nested repositories](is_repository).
    pub(crate) fn untracked(&self) -> Result<Vec<PathBuf>, RepoError> {
        self.list_files(&UNTRACKED)
    }

    pub(crate) fn list_files(&self, options: &[&str]) -> Result<Vec<PathBuf>, RepoError> {
        let output = self.pipe(&[&["ls-files", "-z"], options].concat(), b"")?;
        Ok(split_paths(&output))
    }
}

impl ObjectId {
    pub(crate) fn parse(text: &str) -> Result<Self, RepoError> {
        let is_valid = matches!(text.len(), 40 | 64) && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_valid {
            return Err(GitError::InvalidObjectId.into());
        }
        Ok(Self(text.to_ascii_lowercase()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn short(&self) -> &str {
        &self.0[..12]
    }
}

impl IndexEntry {
    pub(crate) fn is_submodule(&self) -> bool {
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

/// Returns whether a result of [`JailedGit::untracked`] is another repository.
pub(crate) fn is_repository(path: &Path) -> bool {
    path.as_os_str().as_bytes().ends_with(b"/")
}

pub(crate) fn lines(items: impl IntoIterator<Item = impl fmt::Display>) -> Vec<u8> {
    items.into_iter().flat_map(|item| format!("{item}\n").into_bytes()).collect()
}

/// Terminates each path with NUL.
pub(crate) fn join_paths(paths: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Vec<u8> {
    paths.into_iter().flat_map(|path| [path.as_ref().as_bytes(), b"\0"].concat()).collect()
}

pub(crate) fn split_paths(output: &[u8]) -> Vec<PathBuf> {
    split(output).map(|path| OsStr::from_bytes(path).into()).collect()
}

pub(crate) fn split(output: &[u8]) -> impl Iterator<Item = &[u8]> {
    output.split_inclusive(|byte| *byte == 0).filter_map(|record| record.strip_suffix(b"\0"))
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
