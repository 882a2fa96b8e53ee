//! Finds and validates the Git directories of a working tree, before any jail mounts them.
//!
//! An archive or a workload may have written all of `.git`. A Git directory elsewhere is therefore accepted only if it
//! names the working tree in return, as those of linked working trees and submodules do. See gitrepository-layout(5).

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;
use nova_daemon::files::{parent_dir, read_bounded, unless_missing};
use nova_local::shares::open_regular;

use crate::error::{OriginError, RepoError};
use crate::git;
use crate::jail::JailedGit;

const MAX_FILE_BYTES: u64 = 16 << 20;
/// The entries of a Git directory that nova's commands use. Hooks and other tools' files are often symlinks.
const USED_ENTRIES: [&str; 13] = [
    "HEAD",
    "commondir",
    "config",
    "config.worktree",
    "gitdir",
    "index",
    "info",
    "logs",
    "objects",
    "packed-refs",
    "refs",
    "reftable",
    "shallow",
];

/// The real paths of a working tree's Git directories.
#[derive(Debug)]
pub(crate) struct GitDirs {
    /// Has `HEAD` and the index.
    pub(crate) own: PathBuf,
    /// Has the objects, refs and configuration. It differs from `own` in a linked working tree.
    pub(crate) common: PathBuf,
}

impl GitDirs {
    /// Follows `.git` in the working tree at the real path `root`. `git` has no repository.
    ///
    /// # Errors
    /// Fails if the directories are another working tree's or another user's, or refer to further files.
    pub(crate) fn find(root: &Path, git: &JailedGit) -> Result<Self, RepoError> {
        let dot_git = root.join(".git");
        let own = follow_dot_git(&dot_git)?;
        check_entries(&own)?;

        let common = find_common_dir(&own)?;
        if common != own {
            // The working tree's author could otherwise have written the link back to it.
            if own.starts_with(root) {
                return Err(planted(&own.join("commondir")));
            }

            check_entries(&common)?;
        }

        let dirs = Self { own, common };
        let is_embedded = dirs.common == dot_git;
        if !is_embedded && dirs.working_tree(git)?.as_deref() != Some(root) {
            return Err(planted(&dot_git));
        }

        for path in [&dot_git, &dirs.own, &dirs.common] {
            check_owner(path, root)?;
        }
        for name in ["config", "objects", "refs"] {
            if !dirs.common.join(name).exists() {
                return Err(OriginError::Incomplete { dir: dirs.common, name, root: root.to_owned() }.into());
            }
        }
        Ok(dirs)
    }

    /// Returns the real path of the working tree that the directories name.
    fn working_tree(&self, git: &JailedGit) -> Result<Option<PathBuf>, RepoError> {
        let path = if self.own == self.common {
            self.configured_working_tree(git)?
        } else {
            read(&self.own.join("gitdir"))?.map(|line| parent_dir(parse_path(&line)).to_owned())
        };

        Ok(path.and_then(|path| self.own.join(path).canonicalize().ok()))
    }

    /// Returns `core.worktree`, which a submodule has.
    fn configured_working_tree(&self, git: &JailedGit) -> Result<Option<PathBuf>, RepoError> {
        let mut config = Vec::new();
        for name in ["config", "config.worktree"] {
            config.extend(read(&self.own.join(name))?.unwrap_or_default());
            config.push(b'\n');
        }

        let args = ["config", "-z", "--file=-", "--no-includes", "--default=", "--get", "core.worktree"];
        let output = git.pipe(&args, &config)?;
        Ok(git::split_paths(&output).pop().filter(|path| !path.as_os_str().is_empty()))
    }
}

/// Reads a regular file of a repository, if it exists. No symlink is followed.
pub(crate) fn read(path: &Path) -> Result<Option<Vec<u8>>, RepoError> {
    let contents = open_regular(path).and_then(|file| Ok(read_bounded(file, MAX_FILE_BYTES)?));
    unless_missing(contents).map_err(|cause| RepoError::Read { path: path.to_owned(), cause })
}

fn follow_dot_git(dot_git: &Path) -> Result<PathBuf, RepoError> {
    let mut target = dot_git.to_owned();
    if dot_git.symlink_metadata()?.is_file() {
        let contents = read(dot_git)?.unwrap_or_default();
        let line =
            contents.strip_prefix(b"gitdir: ").ok_or_else(|| OriginError::NoGitDir { dot_git: dot_git.to_owned() })?;
        target = parent_dir(dot_git).join(parse_path(line));
    }

    let real = target.canonicalize().map_err(|cause| OriginError::MissingGitDir { target, cause })?;
    if !real.is_dir() || real.to_str().is_none() {
        return Err(planted(dot_git));
    }
    Ok(real)
}

/// Only `COMMON/worktrees/NAME` may name another directory, and only `COMMON`.
fn find_common_dir(own: &Path) -> Result<PathBuf, RepoError> {
    let link = own.join("commondir");
    let Some(line) = read(&link)? else { return Ok(own.to_owned()) };

    match own.join(parse_path(&line)).canonicalize() {
        Ok(common) if common.join("worktrees") == parent_dir(own) => Ok(common),
        _ => Err(planted(&link)),
    }
}

fn parse_path(mut line: &[u8]) -> &Path {
    while let [rest @ .., b'\n' | b'\r'] = line {
        line = rest;
    }
    Path::new(OsStr::from_bytes(line))
}

/// Refuses alternates, symlinks and special files. Even in the jail, they could lead to ignored files.
fn check_entries(git_dir: &Path) -> Result<(), RepoError> {
    let alternates = git_dir.join("objects/info/alternates");
    let mut pending = Vec::from(USED_ENTRIES.map(|name| git_dir.join(name)));

    while let Some(path) = pending.pop() {
        let Some(metadata) = unless_missing(path.symlink_metadata())
            .map_err(|cause| RepoError::Read { path: path.to_owned(), cause })?
        else {
            continue;
        };

        if !metadata.is_dir() {
            let has_alternates = path == alternates && metadata.len() > 0;
            if !metadata.is_file() || has_alternates {
                return Err(planted(&path));
            }
        } else if let Some(entries) =
            unless_missing(fs::read_dir(&path)).map_err(|cause| RepoError::Read { path: path.to_owned(), cause })?
        {
            for entry in entries {
                pending.push(entry?.path());
            }
        }
    }

    Ok(())
}

/// Another user could make all of `/tmp` a working tree (CVE-2022-24765).
fn check_owner(path: &Path, root: &Path) -> Result<(), RepoError> {
    let owner = path.symlink_metadata()?.uid();
    let is_expected = owner == geteuid().as_raw() || owner == root.metadata()?.uid();
    if !is_expected {
        return Err(OriginError::ForeignOwner { path: path.to_owned(), root: root.to_owned() }.into());
    }
    Ok(())
}

fn planted(link: &Path) -> RepoError {
    OriginError::Planted { link: link.to_owned() }.into()
}
