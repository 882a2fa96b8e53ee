//! The user's repository. A guest may have written to it through an earlier share, so its configuration runs nothing,
//! and must not redirect Git to other files.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail, ensure};
use nova_daemon::files::{self, parent_dir, unless_missing};

use super::git::{self, AUTHOR, AUTHOR_EMAIL, Git, ObjectId};
use crate::shares::SharedPaths;

/// Linux's `PATH_MAX`.
const MAX_LINK_BYTES: u64 = 4096;
const MAX_EXCLUDE_BYTES: u64 = 1 << 20;
/// The entries of a Git directory that show an unfinished operation.
const OPERATION_FILES: [&str; 5] = ["MERGE_HEAD", "CHERRY_PICK_HEAD", "REVERT_HEAD", "rebase-merge", "rebase-apply"];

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
            bail!("{link:?} refers to other files, and a workload may have planted it: use a new clone");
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
        command.envs([("GIT_AUTHOR_NAME", AUTHOR), ("GIT_AUTHOR_EMAIL", AUTHOR_EMAIL)]);
        command.envs([("GIT_COMMITTER_NAME", AUTHOR), ("GIT_COMMITTER_EMAIL", AUTHOR_EMAIL)]);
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

    pub(super) fn has_unfinished_operation(&self) -> anyhow::Result<bool> {
        let dir = self.dir("--git-dir")?;
        Ok(OPERATION_FILES.iter().any(|name| dir.join(name).exists()))
    }

    pub(super) fn is_ancestor(&self, commit: &ObjectId, descendant: &str) -> bool {
        self.run(&["merge-base", "--is-ancestor", commit.as_str(), descendant]).is_ok()
    }

    /// Returns the user's and the repository's ignore patterns that are in no `.gitignore`.
    pub(super) fn excludes(&self) -> anyhow::Result<String> {
        // The repository's own `core.excludesFile` could name any of the user's files.
        let global = self.path(&["config", "--global", "--includes", "--path", "core.excludesFile"]);
        let global = global.ok().or_else(default_excludes_file);
        let local = self.dir("--git-common-dir")?.join("info/exclude");

        let mut patterns = String::new();
        for path in global.into_iter().chain([local]).filter(|path| path.is_file() && path.is_absolute()) {
            let text = files::read(&path, MAX_EXCLUDE_BYTES).with_context(|| format!("failed to read {path:?}"))?;
            patterns += &String::from_utf8_lossy(&text);
            patterns.push('\n');
        }
        Ok(patterns)
    }

    /// Returns a configuration file with the settings that decide whether a file has changed.
    pub(super) fn comparison_config(&self) -> String {
        let mut config = "[core]\n".to_owned();
        for key in ["autocrlf", "filemode", "symlinks"] {
            if let Ok(value) = self.run(&["config", "--type=bool-or-str", &format!("core.{key}")])
                && matches!(value.as_str(), "true" | "false" | "input")
            {
                config += &format!("\t{key} = {value}\n");
            }
        }
        config
    }

    /// Returns those of `paths` that have a `filter` attribute.
    pub(super) fn filtered<'a>(&self, paths: impl Iterator<Item = &'a PathBuf>) -> anyhow::Result<BTreeSet<PathBuf>> {
        let output = self.pipe(&["check-attr", "-z", "--stdin", "filter"], &git::join_paths(paths))?;

        let mut filtered = BTreeSet::new();
        for [path, _attribute, value] in git::split_paths(&output).as_chunks::<3>().0 {
            if !matches!(value.to_str(), Some("unspecified" | "unset" | "")) {
                filtered.insert(path.clone());
            }
        }
        Ok(filtered)
    }

    fn dir(&self, option: &str) -> anyhow::Result<PathBuf> {
        Ok(self.root.join(self.path(&["rev-parse", option])?).canonicalize()?)
    }

    /// Returns the exact path that a command prints. After any conversion, the checks could examine a decoy.
    fn path(&self, args: &[&str]) -> anyhow::Result<PathBuf> {
        let output = self.pipe(args, b"")?;
        let path = output.strip_suffix(b"\n").context("git printed no path")?;
        Ok(OsStr::from_bytes(path).into())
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

fn default_excludes_file() -> Option<PathBuf> {
    let config_home = match std::env::var_os("XDG_CONFIG_HOME").filter(|dir| !dir.is_empty()) {
        Some(dir) => PathBuf::from(dir),
        None => std::env::home_dir()?.join(".config"),
    };
    Some(config_home.join("git/ignore"))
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
