//! Finds and validates the Git directories of a working tree, before any jail mounts them.
//!
//! An archive or a workload may have written all of `.git`. A Git directory elsewhere is therefore accepted only if it
//! names the working tree in return, as those of linked working trees and submodules do. See gitrepository-layout(5).

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use nix::unistd::geteuid;
use nova_daemon::files::{parent_dir, read_bounded, unless_missing};
use nova_local::shares::open_regular;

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
    pub(crate) fn find(root: &Path, git: &JailedGit) -> anyhow::Result<Self> {
        let dot_git = root.join(".git");
        let own = follow_dot_git(&dot_git)?;
        check_entries(&own)?;

        let common = find_common_dir(&own)?;
        if common != own {
            // The working tree's author could otherwise have written the link back to it.
            ensure!(!own.starts_with(root), planted(&own.join("commondir")));
            check_entries(&common)?;
        }

        let dirs = Self { own, common };
        let is_embedded = dirs.common == dot_git;
        ensure!(is_embedded || dirs.working_tree(git)?.as_deref() == Some(root), planted(&dot_git));

        for path in [&dot_git, &dirs.own, &dirs.common] {
            check_owner(path, root)?;
        }
        for name in ["config", "objects", "refs"] {
            ensure!(dirs.common.join(name).exists(), "{:?} has no {name}: run `git init` in {root:?}", dirs.common);
        }
        Ok(dirs)
    }

    /// Returns the real path of the working tree that the directories name.
    fn working_tree(&self, git: &JailedGit) -> anyhow::Result<Option<PathBuf>> {
        let path = if self.own == self.common {
            self.configured_working_tree(git)?
        } else {
            read(&self.own.join("gitdir"))?.map(|line| parent_dir(parse_path(&line)).to_owned())
        };

        Ok(path.and_then(|path| self.own.join(path).canonicalize().ok()))
    }

    /// Returns `core.worktree`, which a submodule has.
    fn configured_working_tree(&self, git: &JailedGit) -> anyhow::Result<Option<PathBuf>> {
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
pub(crate) fn read(path: &Path) -> anyhow::Result<Option<Vec<u8>>> {
    let contents = open_regular(path).and_then(|file| Ok(read_bounded(file, MAX_FILE_BYTES)?));
    unless_missing(contents).with_context(|| format!("failed to read {path:?}"))
}

fn follow_dot_git(dot_git: &Path) -> anyhow::Result<PathBuf> {
    let mut target = dot_git.to_owned();
    if dot_git.symlink_metadata()?.is_file() {
        let contents = read(dot_git)?.unwrap_or_default();
        let line = contents.strip_prefix(b"gitdir: ").with_context(|| format!("{dot_git:?} names no Git directory"))?;
        target = parent_dir(dot_git).join(parse_path(line));
    }

    let real = target.canonicalize().with_context(|| format!("failed to find the Git directory {target:?}"))?;
    ensure!(real.is_dir() && real.to_str().is_some(), planted(dot_git));
    Ok(real)
}

/// Only `COMMON/worktrees/NAME` may name another directory, and only `COMMON`.
fn find_common_dir(own: &Path) -> anyhow::Result<PathBuf> {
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
fn check_entries(git_dir: &Path) -> anyhow::Result<()> {
    let alternates = git_dir.join("objects/info/alternates");
    let mut pending = Vec::from(USED_ENTRIES.map(|name| git_dir.join(name)));

    while let Some(path) = pending.pop() {
        let context = || format!("failed to read {path:?}");
        let Some(metadata) = unless_missing(path.symlink_metadata()).with_context(context)? else { continue };

        if !metadata.is_dir() {
            let has_alternates = path == alternates && metadata.len() > 0;
            ensure!(metadata.is_file() && !has_alternates, planted(&path));
        } else if let Some(entries) = unless_missing(fs::read_dir(&path)).with_context(context)? {
            for entry in entries {
                pending.push(entry?.path());
            }
        }
    }

    Ok(())
}

/// Another user could make all of `/tmp` a working tree (CVE-2022-24765).
fn check_owner(path: &Path, root: &Path) -> anyhow::Result<()> {
    let owner = path.symlink_metadata()?.uid();
    let is_expected = owner == geteuid().as_raw() || owner == root.metadata()?.uid();
    ensure!(is_expected, "{path:?} belongs neither to you nor to the owner of {root:?}: use your own clone");
    Ok(())
}

fn planted(link: &Path) -> anyhow::Error {
    anyhow!(
        "{link:?} refers to other files, and an archive or a workload may have planted it: use a new clone from the \
         project's server"
    )
}
