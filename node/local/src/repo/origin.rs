//! The user's repository. It may come from an archive, or a guest may have written to it through a share, so Git uses
//! it only in the jail, and without its configuration.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use nova_daemon::files;

use super::dirs::{self, GitDirs};
use super::git::{self, ObjectId, UNTRACKED};
use super::jail::JailedGit;
use super::settings::{ATTRIBUTES_KEY, EXCLUDES_KEY, Settings};
use crate::shares::SharedPaths;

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
    /// Can write nothing.
    pub(super) git: JailedGit,
    pub(super) settings: Settings,
    /// `sha1` or `sha256`.
    pub(super) object_format: String,
    dirs: GitDirs,
    /// The real path of the user's global ignore patterns.
    user_excludes: Option<PathBuf>,
}

impl Origin {
    /// Finds the working tree that contains the directory `path`.
    ///
    /// # Errors
    /// Fails if there is none, or if its `.git` refers to files that are not its own.
    pub fn find(path: &Path, shared: &SharedPaths) -> anyhow::Result<Self> {
        let real = shared.resolve(path)?;
        ensure!(real.is_dir(), "{} is not a directory", path.display());

        let Some(root) = real.ancestors().find(|dir| dir.join(".git").exists()) else {
            bail!("{} is not in a Git working tree: run `git init` there", real.display());
        };
        ensure!(root.to_str().is_some(), "{} is not UTF-8: rename it", root.display());

        let origin = Self::open(root, real.strip_prefix(root)?, shared)?;

        // A repository of dotfiles contains every other directory in the user's home.
        if root != real && !origin.git.read_index()?.iter().any(|entry| entry.path.starts_with(&origin.prefix)) {
            bail!("{real:?} has no tracked files: run `git init` there, or name the repository {root:?}");
        }
        Ok(origin)
    }

    fn open(root: &Path, prefix: &Path, shared: &SharedPaths) -> anyhow::Result<Self> {
        let git = JailedGit::new()?;
        let dirs = GitDirs::find(root, &git)?;

        let mut git = git.in_repository(root, &dirs.own);
        git.jail.read(&dirs.common);
        if let Some(state_dir) = shared.state_dir().filter(|dir| dir.starts_with(root)) {
            git.jail.hide(state_dir);
        }

        // Unlike `git config`, this fails on a format that the host's Git does not know.
        let object_format = git.run(&["rev-parse", "--show-object-format"])?;
        let settings = Settings::read(&git)?;
        git.jail.file(dirs.common.join("config"), settings.repository_config()?);

        let user_excludes = add_user_file(&mut git, EXCLUDES_KEY, &settings.user_file(EXCLUDES_KEY, "ignore"));
        add_user_file(&mut git, ATTRIBUTES_KEY, &settings.user_file(ATTRIBUTES_KEY, "attributes"));

        Ok(Self { root: root.to_owned(), prefix: prefix.to_owned(), git, settings, object_format, dirs, user_excludes })
    }

    pub(super) fn objects_dir(&self) -> PathBuf {
        self.dirs.common.join("objects")
    }

    /// Returns a Git that can add objects. It parses a guest's pack, so hooks and refs stay read-only.
    pub(super) fn object_writer(&self) -> anyhow::Result<JailedGit> {
        self.git.writing(&self.objects_dir())
    }

    pub(super) fn ref_writer(&self) -> anyhow::Result<JailedGit> {
        self.git.writing(&self.dirs.common)
    }

    /// Returns the commits at which the history of a shallow clone ends.
    pub(super) fn shallow_commits(&self) -> anyhow::Result<Vec<ObjectId>> {
        let contents = dirs::read(&self.dirs.common.join("shallow"))?.unwrap_or_default();
        String::from_utf8_lossy(&contents).lines().map(ObjectId::parse).collect()
    }

    pub(super) fn has_unfinished_operation(&self) -> bool {
        OPERATION_FILES.iter().any(|name| self.dirs.own.join(name).symlink_metadata().is_ok())
    }

    /// Returns whether both commits exist, and `commit` is in the history of `descendant`.
    pub(super) fn is_ancestor(&self, commit: &ObjectId, descendant: &ObjectId) -> anyhow::Result<bool> {
        if commit == descendant {
            return Ok(true);
        }

        let result = self.git.query(&["merge-base", "--is-ancestor", commit.as_str(), descendant.as_str()]);
        if result.is_err() && !(self.has_commit(commit)? && self.has_commit(descendant)?) {
            return Ok(false);
        }
        Ok(result?.is_some())
    }

    pub(super) fn has_commit(&self, commit: &ObjectId) -> anyhow::Result<bool> {
        Ok(self.git.find(&format!("{commit}^{{commit}}"))?.is_some())
    }

    /// Returns the user's and the repository's ignore patterns that are in no `.gitignore`.
    pub(super) fn excludes(&self) -> anyhow::Result<String> {
        let global = match &self.user_excludes {
            Some(path) => files::read(path, MAX_EXCLUDE_BYTES).with_context(|| format!("failed to read {path:?}"))?,
            None => Vec::new(),
        };
        let local = dirs::read(&self.dirs.common.join("info/exclude"))?.unwrap_or_default();

        Ok(format!("{}\n{}\n", String::from_utf8_lossy(&global), String::from_utf8_lossy(&local)))
    }

    /// Like [`JailedGit::untracked`], and also applies the repository's own `core.excludesFile`.
    ///
    /// # Errors
    /// Fails if that file is not in the jail. Without its patterns, the result could have the user's secrets.
    pub(super) fn untracked(&self) -> anyhow::Result<Vec<PathBuf>> {
        let named = self.settings.repository_file(EXCLUDES_KEY);
        let real = named.and_then(|path| real_file(&self.root.join(path)));
        let Some(real) = real.filter(|real| Some(real) != self.user_excludes.as_ref()) else {
            return self.git.untracked();
        };

        ensure!(
            real.starts_with(&self.root) || real.starts_with(&self.dirs.common),
            "the repository's core.excludesFile names {real:?}, which is outside it: run `git config --unset \
             core.excludesFile`, and add the patterns that you need to .git/info/exclude"
        );
        self.git.list_files(&[UNTRACKED, ["--exclude-from", &real.to_string_lossy()]].concat())
    }

    /// Returns a file that the repository's configuration includes, and that is not in the jail.
    pub(super) fn skipped_include(&self) -> Option<PathBuf> {
        let named = self.settings.repository_file("include.path")?;
        let real = real_file(&self.dirs.common.join(named))?;
        Some(real).filter(|real| !real.starts_with(&self.root) && !real.starts_with(&self.dirs.common))
    }

    /// Returns those of `paths` that have a `filter` attribute.
    pub(super) fn filtered<'a>(&self, paths: impl Iterator<Item = &'a PathBuf>) -> anyhow::Result<BTreeSet<PathBuf>> {
        let output = self.git.pipe(&["check-attr", "-z", "--stdin", "filter"], &git::join_paths(paths))?;

        let mut filtered = BTreeSet::new();
        for [path, _attribute, value] in git::split_paths(&output).as_chunks::<3>().0 {
            if !matches!(value.to_str(), Some("unspecified" | "unset" | "")) {
                filtered.insert(path.clone());
            }
        }
        Ok(filtered)
    }
}

/// Points `key` to one of the user's own files. Returns its real path, if that has added it to the jail.
fn add_user_file(git: &mut JailedGit, key: &str, path: &Path) -> Option<PathBuf> {
    // Git looks for it in the working tree.
    if path.is_relative() {
        git.set_path(key, path);
        return None;
    }

    let real = real_file(path)?;
    git.jail.read(&real);
    git.set_path(key, &real);
    Some(real)
}

fn real_file(path: &Path) -> Option<PathBuf> {
    path.canonicalize().ok().filter(|real| real.is_file())
}
