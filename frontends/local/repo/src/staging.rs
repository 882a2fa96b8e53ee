//! Makes a tree of a guest's files, without the changes that there is no room for.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::error::RepoError;
use crate::git::{self, IndexEntry, ObjectId};
use crate::jail::JailedGit;
use crate::space::{BLOCK_BYTES, Budget};

/// The result of [`stage`].
pub(crate) struct Staged {
    pub(crate) tree: ObjectId,
    /// The repositories inside the working tree.
    pub(crate) nested: Vec<PathBuf>,
    /// The files that did not fit, largest first.
    pub(crate) oversized: Vec<PathBuf>,
    /// The files that Git has skipped, such as those in `.GIT`.
    pub(crate) invalid: Vec<PathBuf>,
}

/// Chooses the files that fit.
struct Selector<'a> {
    budget: Budget,
    /// The sizes of the files that take more than a block, in bytes.
    sizes: HashMap<PathBuf, u64>,
    tracked_dirs: BTreeSet<&'a Path>,
    rejected: Vec<PathBuf>,
}

/// Stages the working tree `dir` on top of `index`, as `git add --all` does. `git` has a scratch repository.
pub(crate) fn stage(git: &JailedGit, dir: &Path, index: &[IndexEntry], budget: Budget) -> Result<Staged, RepoError> {
    load_index(git, index)?;
    let sizes = list_sizes(git, dir)?;
    let mut selector = Selector { budget, sizes, tracked_dirs: tracked_dirs(index), rejected: Vec::new() };

    let changed = git.pipe(&["diff-files", "-z", "--name-only", "--ignore-submodules", "--diff-filter=d"], b"")?;
    selector.select(git::split_paths(&changed));
    update_tracked(git, submodules(dir, index).iter().chain(&selector.rejected))?;

    // Only now, because a directory or a repository may have replaced a tracked file.
    let mut nested = submodules(dir, &git.read_index()?);
    let (repositories, files): (Vec<_>, Vec<_>) =
        git.untracked()?.into_iter().partition(|path| git::is_repository(path));
    nested.extend(repositories);
    let invalid = add_untracked(git, &selector.select(files))?;

    let tree = ObjectId::parse(&git.run(&["write-tree", "--missing-ok"])?)?;
    Ok(Staged { tree, nested, oversized: selector.into_rejected(), invalid })
}

/// Returns the directories that have tracked files, with the empty path for the top.
pub(crate) fn tracked_dirs(index: &[IndexEntry]) -> BTreeSet<&Path> {
    index.iter().flat_map(|entry| entry.path.ancestors().skip(1)).chain([Path::new("")]).collect()
}

/// Returns whether a directory may have entries. This follows the guest's symlinks, but tells the guest nothing.
pub(crate) fn has_files(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(mut entries) => entries.next().is_some(),
        Err(error) => !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
    }
}

impl Selector<'_> {
    /// Returns the files that fit. Small ones beside tracked files come first, as the most likely to be work.
    fn select(&mut self, mut paths: Vec<PathBuf>) -> Vec<PathBuf> {
        // A file with a conflict is listed twice.
        paths.dedup();
        paths.sort_by_cached_key(|path| (self.is_in_new_dir(path), self.size(path)));

        let mut selected = Vec::new();
        for path in paths {
            let size = self.size(&path);
            if self.budget.take(size) {
                selected.push(path);
            } else {
                self.rejected.push(path);
            }
        }

        // Git adds sorted paths much faster.
        selected.sort();
        selected
    }

    fn into_rejected(mut self) -> Vec<PathBuf> {
        let mut rejected = std::mem::take(&mut self.rejected);
        rejected.sort_by_cached_key(|path| std::cmp::Reverse(self.size(path)));
        rejected
    }

    fn size(&self, path: &Path) -> u64 {
        self.sizes.get(path).copied().unwrap_or(BLOCK_BYTES)
    }

    fn is_in_new_dir(&self, path: &Path) -> bool {
        path.parent().is_some_and(|dir| !self.tracked_dirs.contains(dir))
    }
}

/// Returns the submodules that have files.
fn submodules(dir: &Path, index: &[IndexEntry]) -> Vec<PathBuf> {
    let paths = index.iter().filter(|entry| entry.is_submodule()).map(|entry| entry.path.clone());
    paths.filter(|path| has_files(&dir.join(path))).collect()
}

fn load_index(git: &JailedGit, index: &[IndexEntry]) -> Result<(), RepoError> {
    git.write_index(index)?;

    let mut skipped: Vec<&Path> = index.iter().filter(|entry| entry.is_skipped).map(|entry| &*entry.path).collect();
    if !skipped.is_empty() {
        let missing = BTreeSet::from_iter(git.list_files(&["--deleted"])?);
        skipped.retain(|path| missing.contains(*path));
        git.skip(&skipped)?;
    }

    // Git would otherwise store unchanged files again, because it cannot update the times of borrowed objects.
    git.run(&["update-index", "-q", "--unmerged", "--ignore-submodules", "--refresh"]).map(drop)
}

fn list_sizes(git: &JailedGit, dir: &Path) -> Result<HashMap<PathBuf, u64>, RepoError> {
    let min_size = format!("+{BLOCK_BYTES}c");
    let output =
        git.search(dir, &["-name", ".git", "-prune", "-o", "-type", "f", "-size", &min_size, "-printf", r"%P\0%s\0"])?;

    let mut sizes = HashMap::new();
    for [path, size] in git::split_paths(&output).as_chunks::<2>().0 {
        sizes.insert(path.clone(), size.to_string_lossy().parse()?);
    }
    Ok(sizes)
}

fn update_tracked<'a>(git: &JailedGit, excluded: impl Iterator<Item = &'a PathBuf>) -> Result<(), RepoError> {
    let mut pathspecs = Vec::new();
    for path in excluded {
        let mut pathspec = OsString::from(":(exclude,literal)");
        pathspec.push(path);
        pathspecs.push(pathspec);
    }

    let args = ["add", "--update", "--pathspec-from-file=-", "--pathspec-file-nul"];
    git.pipe(&args, &git::join_paths(pathspecs)).map(drop)
}

/// Adds sorted paths to the index, and returns those that Git has skipped without failing.
fn add_untracked(git: &JailedGit, paths: &[PathBuf]) -> Result<Vec<PathBuf>, RepoError> {
    if paths.is_empty() {
        return Ok(Vec::new());
    }

    // With `--remove`, a file that a running guest has just deleted is not an error.
    git.pipe(&["update-index", "--add", "--remove", "--replace", "-z", "--stdin"], &git::join_paths(paths))?;

    let mut skipped = git.untracked()?;
    skipped.retain(|path| paths.binary_search(path).is_ok());
    Ok(skipped)
}
