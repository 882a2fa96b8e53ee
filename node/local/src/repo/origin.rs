//! The user's repository. A guest may have written to it through an earlier share, so its configuration runs nothing,
//! and must not redirect Git to other files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail, ensure};
use nova_daemon::files::{self, parent_dir, unless_missing};

use super::git::{self, Git, ObjectId};
use crate::shares::SharedPaths;

/// Linux's `PATH_MAX`.
const MAX_LINK_BYTES: u64 = 4096;

/// A working tree on the host.
#[derive(Debug)]
pub struct Origin {
    /// The real path of its top directory.
    pub root: PathBuf,
    /// The directory that the user has named, relative to `root`.
    pub prefix: PathBuf,
}

impl Origin {
    /// Finds the working tree that contains the directory `path`.
    ///
    /// # Errors
    /// Fails if there is none, or if its Git directory was shared writable and now refers to files elsewhere.
    pub fn find(path: &Path, shared: &SharedPaths) -> anyhow::Result<Self> {
        let real = shared.resolve(path)?;
        ensure!(real.is_dir(), "{} is not a directory", path.display());

        let Some(root) = real.ancestors().find(|dir| dir.join(".git").exists()) else {
            bail!("{} is not in a Git working tree: run `git init` there", real.display());
        };
        ensure!(root.to_str().is_some(), "{} is not UTF-8: rename it", root.display());

        let origin = Self { root: root.to_owned(), prefix: real.strip_prefix(root)?.to_owned() };
        if let Some(link) = origin.find_planted_link(shared)? {
            bail!("{link:?} refers to other files, and a workload may have planted it in a share: use a new clone");
        }

        // A repository of dotfiles contains every other directory in the user's home.
        if root != real && !origin.read_index()?.iter().any(|entry| entry.path.starts_with(&origin.prefix)) {
            bail!("{real:?} has no tracked files: run `git init` there, or name the repository {root:?}");
        }
        Ok(origin)
    }

    pub(super) fn command(&self) -> Command {
        let mut command = git::command(&self.root);
        // Overrides `core.worktree`. Git still checks the repository's owner, which `--git-dir` would skip.
        command.arg("--work-tree=.").env("GIT_CEILING_DIRECTORIES", parent_dir(&self.root));
        command
    }

    /// Returns the commits at which the history of a shallow clone ends.
    pub(super) fn shallow_commits(&self) -> anyhow::Result<Vec<ObjectId>> {
        let text = unless_missing(fs::read_to_string(self.dir("--git-common-dir")?.join("shallow")))?;
        text.unwrap_or_default().lines().map(ObjectId::parse).collect()
    }

    pub(super) fn is_partial(&self) -> bool {
        self.run(&["config", "--get-regexp", r"^(remote\..*\.promisor|extensions\.partialclone)$"]).is_ok()
    }

    fn dir(&self, option: &str) -> anyhow::Result<PathBuf> {
        Ok(self.root.join(self.run(&["rev-parse", option])?).canonicalize()?)
    }

    /// Returns a file in a share that would make Git read or write outside it.
    fn find_planted_link(&self, shared: &SharedPaths) -> anyhow::Result<Option<PathBuf>> {
        let dot_git = self.root.join(".git");
        let git_dir = self.dir("--git-dir")?;
        let common_dir = self.dir("--git-common-dir")?;

        // A repository names its linked working trees.
        let backlink = files::read(&git_dir.join("gitdir"), MAX_LINK_BYTES).unwrap_or_default();
        let backlink = git_dir.join(String::from_utf8_lossy(&backlink).trim_end());
        let is_linked = parent_dir(&backlink).canonicalize().is_ok_and(|dir| dir == self.root);

        if shared.leaves_share(&dot_git, &git_dir) && !(is_linked && git_dir != common_dir) {
            return Ok(Some(dot_git));
        }
        if shared.leaves_share(&git_dir, &common_dir) {
            return Ok(Some(git_dir.join("commondir")));
        }

        for dir in [git_dir, common_dir] {
            if shared.overlaps_share(&dir)
                && let Some(link) = find_link(&dir)?
            {
                return Ok(Some(link));
            }
        }
        Ok(None)
    }
}

/// Searches a Git directory for alternates, symlinks and special files. Hooks are often symlinks, and are never used.
fn find_link(git_dir: &Path) -> anyhow::Result<Option<PathBuf>> {
    let unused = ["hooks", "modules", "fsmonitor--daemon.ipc"].map(|name| git_dir.join(name));
    let mut pending = vec![git_dir.to_owned()];

    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(&dir).with_context(|| format!("failed to read {dir:?}"))? {
            let entry = entry?;
            let path = entry.path();
            let kind = entry.file_type()?;

            if unused.contains(&path) {
                continue;
            }
            if kind.is_dir() {
                pending.push(path);
            } else if !kind.is_file() || path.ends_with("objects/info/alternates") {
                return Ok(Some(path));
            }
        }
    }

    Ok(None)
}

impl Git for Origin {
    fn pipe(&self, args: &[&str], input: &[u8]) -> anyhow::Result<Vec<u8>> {
        git::output(self.command().args(args), git::input_file(input)?)
    }
}
