//! The user's repository. It may come from an archive, or a guest may have written to it through a share, so Git uses
//! it only in the jail, and without its configuration.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use nova_local::host;
use nova_local::shares::SharedPaths;

use crate::dirs::{self, GitDirs};
use crate::error::{OriginError, RepoError};
use crate::git::{self, ObjectId, UNTRACKED};
use crate::jail::{DEFAULT_TIMEOUT, JailedGit, LIST_TIMEOUT};
use crate::settings::{ATTRIBUTES_KEY, EXCLUDES_KEY, Settings};

/// A configuration file that has none of these, in any case, cannot affect which files are copied.
const SELECTION_WORDS: [&str; 3] = ["excludesfile", "attributesfile", "[include"];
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
    pub(crate) git: JailedGit,
    pub(crate) settings: Settings,
    /// `sha1` or `sha256`.
    pub(crate) object_format: String,
    dirs: GitDirs,
    /// The real path of the user's global ignore patterns.
    user_excludes: Option<PathBuf>,
}

impl Origin {
    /// Finds the working tree that contains the directory `path`.
    ///
    /// # Errors
    /// Fails if there is none, or if its `.git` refers to files that are not its own.
    pub fn find(path: &Path, shared: &SharedPaths) -> Result<Self, RepoError> {
        let real = shared.resolve(path)?;
        if !real.is_dir() {
            return Err(OriginError::NotDirectory { path: path.to_owned() }.into());
        }

        let Some(root) = real.ancestors().find(|dir| dir.join(".git").exists()) else {
            return Err(OriginError::NoWorkingTree { path: real.clone() }.into());
        };
        if root.to_str().is_none() {
            return Err(OriginError::NotUtf8 { root: root.to_owned() }.into());
        }

        let origin = Self::open(root, real.strip_prefix(root).map_err(std::io::Error::other)?, shared)?;

        // A repository of dotfiles contains every other directory in the user's home.
        if root != real && !origin.git.read_index()?.iter().any(|entry| entry.path.starts_with(&origin.prefix)) {
            return Err(OriginError::Untracked { real: real.clone(), root: root.to_owned() }.into());
        }
        Ok(origin)
    }

    fn open(root: &Path, prefix: &Path, shared: &SharedPaths) -> Result<Self, RepoError> {
        let git = JailedGit::new()?;
        let dirs = GitDirs::find(root, &git)?;

        let mut git = git.in_repository(root, &dirs.own);
        git.jail.read(&dirs.common);
        if let Some(state_dir) = shared.state_dir().filter(|dir| dir.starts_with(root)) {
            git.jail.hide(state_dir);
        }

        git.timeout = LIST_TIMEOUT;
        // Unlike `git config`, this fails on a format that the host's Git does not know.
        let object_format = git.run(&["rev-parse", "--show-object-format"]).map_err(unreadable)?;
        let settings = Settings::read(&git)?;
        git.jail.file(dirs.common.join("config"), settings.repository_config()?);
        git.timeout = DEFAULT_TIMEOUT;

        // The user's files may be in this working tree.
        let shared = shared.clone().with_only_checkout(root);
        let excludes = shared.resolve(&root.join(settings.user_file(EXCLUDES_KEY, "ignore")))?;
        let attributes = shared.resolve(&root.join(settings.user_file(ATTRIBUTES_KEY, "attributes")))?;
        let user_excludes = add_user_file(&mut git, EXCLUDES_KEY, excludes);
        add_user_file(&mut git, ATTRIBUTES_KEY, attributes);

        Ok(Self { root: root.to_owned(), prefix: prefix.to_owned(), git, settings, object_format, dirs, user_excludes })
    }

    pub(crate) fn objects_dir(&self) -> PathBuf {
        self.dirs.common.join("objects")
    }

    /// Returns a Git that can add objects. It parses a guest's pack, so hooks and refs stay read-only.
    pub(crate) fn object_writer(&self) -> Result<JailedGit, RepoError> {
        self.git.writing(&self.objects_dir())
    }

    pub(crate) fn ref_writer(&self) -> Result<JailedGit, RepoError> {
        self.git.writing(&self.dirs.common)
    }

    /// Returns the commits at which the history of a shallow clone ends.
    pub(crate) fn shallow_commits(&self) -> Result<Vec<ObjectId>, RepoError> {
        let contents = dirs::read(&self.dirs.common.join("shallow"))?.unwrap_or_default();
        String::from_utf8_lossy(&contents).lines().map(ObjectId::parse).collect()
    }

    pub(crate) fn has_unfinished_operation(&self) -> bool {
        OPERATION_FILES.iter().any(|name| self.dirs.own.join(name).symlink_metadata().is_ok())
    }

    /// Returns whether both commits exist, and `commit` is in the history of `descendant`.
    pub(crate) fn is_ancestor(&self, commit: &ObjectId, descendant: &ObjectId) -> Result<bool, RepoError> {
        if commit == descendant {
            return Ok(true);
        }

        let result = self.git.query(&["merge-base", "--is-ancestor", commit.as_str(), descendant.as_str()]);
        if result.is_err() && !(self.has_commit(commit)? && self.has_commit(descendant)?) {
            return Ok(false);
        }
        Ok(result?.is_some())
    }

    pub(crate) fn has_commit(&self, commit: &ObjectId) -> Result<bool, RepoError> {
        Ok(self.git.find(&format!("{commit}^{{commit}}"))?.is_some())
    }

    /// Returns the user's and the repository's ignore patterns that are in no `.gitignore`.
    pub(crate) fn excludes(&self) -> Result<String, RepoError> {
        let global = match &self.user_excludes {
            Some(path) => dirs::read(path)?.unwrap_or_default(),
            None => Vec::new(),
        };
        let local = dirs::read(&self.dirs.common.join("info/exclude"))?.unwrap_or_default();

        Ok(format!("{}\n{}\n", String::from_utf8_lossy(&global), String::from_utf8_lossy(&local)))
    }

    /// Like [`JailedGit::untracked`], and also applies the repository's own `core.excludesFile`.
    pub(crate) fn untracked(&self) -> Result<Vec<PathBuf>, RepoError> {
        match self.repository_file(EXCLUDES_KEY).filter(|file| self.is_in_jail(file)) {
            Some(file) => self.git.list_files(&[UNTRACKED, ["--exclude-from", &file.to_string_lossy()]].concat()),
            None => self.git.untracked(),
        }
    }

    /// Fails if the user's own Git may ignore or filter more files than the jailed one. A copy could then have secrets.
    pub(crate) fn check_selection(&self) -> Result<(), RepoError> {
        if let Some(file) = self.repository_file(EXCLUDES_KEY).filter(|file| !self.is_in_jail(file)) {
            return Err(OriginError::ExternalExcludes { file }.into());
        }
        if self.repository_file(ATTRIBUTES_KEY).is_some() {
            return Err(OriginError::AttributesFile.into());
        }

        for file in self.settings.skipped_includes.iter().filter_map(|file| real_file(&self.root.join(file))) {
            let contents = dirs::read(&file)?.unwrap_or_default();
            let text = String::from_utf8_lossy(&contents).to_ascii_lowercase();
            if SELECTION_WORDS.iter().any(|word| text.contains(word)) {
                return Err(OriginError::SkippedInclude { file }.into());
            }
        }
        Ok(())
    }

    /// Returns the real path of the file that the repository's `key` names, if it exists.
    fn repository_file(&self, key: &str) -> Option<PathBuf> {
        real_file(&self.root.join(self.settings.repository_file(key)?))
    }

    fn is_in_jail(&self, real: &Path) -> bool {
        real.starts_with(&self.root)
            || real.starts_with(&self.dirs.common)
            || self.user_excludes.as_deref() == Some(real)
    }

    /// Returns those of `paths` that have a `filter` attribute.
    pub(crate) fn filtered<'a>(
        &self,
        paths: impl Iterator<Item = &'a PathBuf>,
    ) -> Result<BTreeSet<PathBuf>, RepoError> {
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

/// nova ignores `PATH`, so its Git may be older than the one that created the repository.
fn unreadable(cause: RepoError) -> OriginError {
    let program = host::find("git").unwrap_or_else(|| "git".into());
    OriginError::Unreadable { program, cause: Box::new(cause) }
}

/// Points `key` to one of the user's own files, and returns that if it exists.
fn add_user_file(git: &mut JailedGit, key: &str, real: PathBuf) -> Option<PathBuf> {
    if !real.is_file() {
        return None;
    }

    git.jail.read(&real);
    git.set_path(key, &real);
    Some(real)
}

fn real_file(path: &Path) -> Option<PathBuf> {
    path.canonicalize().ok().filter(|real| real.is_file())
}
