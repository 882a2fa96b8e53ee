//! Reads the commits and files of a guest's repository, without changing it.
//!
//! The guest's configuration applies only while its refs and index are listed. Files are hashed in a scratch repository
//! that borrows its objects, and has no filters or hooks. All results are untrusted.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};

use super::git::{self, Git, IndexEntry, ObjectId};
use super::jail::JailedGit;
use super::workspace::{Record, Workspace};
use crate::trash;

/// Bounds the refs that a guest can add to the user's repository.
const MAX_TIPS: usize = 1000;
/// Maximum length of a path in a message, in characters.
const MAX_QUOTED_LEN: usize = 200;

/// The state of a guest's repository.
pub(super) struct Snapshot<'a> {
    scratch: JailedGit<'a>,
    pub(super) head: Option<ObjectId>,
    /// The files of the working tree, except ignored ones.
    pub(super) tree: ObjectId,
    /// The branches, tags and stashes that have new commits which `head` lacks.
    pub(super) tips: Vec<Tip>,
    /// Printable descriptions of the parts that are not included.
    pub(super) omitted: Vec<String>,
}

/// A named commit.
pub(super) struct Tip {
    /// Such as `refs/heads/main` or `refs/stash/0`.
    pub(super) name: String,
    pub(super) commit: ObjectId,
}

/// The contents of the guest's `.git`.
#[derive(Default)]
struct GuestState {
    /// The object directory, unless it cannot be used.
    objects: Option<PathBuf>,
    head: Option<ObjectId>,
    tips: Vec<Tip>,
    index: Vec<IndexEntry>,
    omitted: Vec<String>,
}

impl<'a> Snapshot<'a> {
    /// Reads the working tree `dir`. If its `.git` is damaged, the result has only the files. The caller holds the
    /// workspace's lock.
    pub(super) fn take(workspace: &'a Workspace, dir: &'a Path, record: &Record) -> anyhow::Result<Self> {
        let guest = JailedGit::new(workspace, dir, None)?;

        // This only spares the wait for a timeout.
        let fifos = guest.find_fifos().unwrap_or_default();
        if let Some(fifo) = fifos.iter().find(|path| !path.starts_with(".git")) {
            bail!("{} is a FIFO, which Git cannot read", quote(fifo));
        }

        let state = GuestState::read(&guest, dir, &fifos);
        state.and_then(|state| Self::build(workspace, dir, record, state)).or_else(|error| {
            let omitted = vec![format!("the unreadable history in .git ({error:#})")];
            Self::build(workspace, dir, record, GuestState { omitted, ..GuestState::default() })
        })
    }

    /// Returns whether the user has all of its commits and files.
    pub(super) fn is_saved(&self, record: &Record) -> anyhow::Result<bool> {
        if !self.commits_beyond(record.base.iter().chain(&record.saved_commits))?.is_empty() {
            return Ok(false);
        }
        if record.saved_tree.as_ref() == Some(&self.tree) {
            return Ok(true);
        }

        self.scratch.has_tree(self.head.as_ref(), &self.tree)
    }

    pub(super) fn commits(&self) -> impl Iterator<Item = &ObjectId> {
        self.head.iter().chain(self.tips.iter().map(|tip| &tip.commit))
    }

    /// Returns a pack of the objects that the original copy did not have.
    pub(super) fn pack(&self, record: &Record) -> anyhow::Result<File> {
        let mut revisions = git::lines(self.commits().chain([&self.tree]));
        if let Some(base) = &record.base
            && self.scratch.find(&format!("{base}^{{tree}}"))?.is_some()
        {
            revisions.extend(format!("^{base}\n^{base}^{{tree}}\n").bytes());
        }

        // Without deltas, the pack cannot expand much when it is checked outside the jail.
        let args = ["pack-objects", "-q", "--revs", "--stdout", "--no-sparse", "--window=0", "--no-reuse-object"];
        self.scratch.pipe_to_file(&args, &revisions)
    }

    fn build(workspace: &'a Workspace, dir: &'a Path, record: &Record, state: GuestState) -> anyhow::Result<Self> {
        let GuestState { objects, head, tips, index, mut omitted } = state;
        let scratch = JailedGit::new(workspace, dir, Some(create_scratch(workspace, record, objects)?))?;
        load_index(&scratch, &index)?;

        let hidden = repositories_in_tracked_dirs(dir, &index);
        omitted.extend(hidden.iter().map(|path| format!("the history in {}", quote(path))));

        let mut nested = scratch.untracked()?;
        nested.retain(|path| git::is_repository(path));
        let submodules = index.into_iter().filter(IndexEntry::is_submodule).map(|entry| entry.path);
        nested.extend(submodules.filter(|path| has_files(&dir.join(path))));
        omitted.extend(nested.iter().map(|path| format!("the nested repository {}", quote(path))));

        let tree = write_tree(&scratch, &nested)?;
        let mut snapshot = Self { scratch, head, tree, tips, omitted };

        let new = snapshot.commits_beyond(record.base.iter().chain(&snapshot.head))?;
        snapshot.tips.retain(|tip| new.contains(&tip.commit));
        ensure!(snapshot.tips.len() <= MAX_TIPS, "it has more than {MAX_TIPS} new branches, tags and stashes");
        Ok(snapshot)
    }

    /// Returns the commits that are not in the history of `known`, some of which the guest may have deleted.
    fn commits_beyond<'b>(&self, known: impl Iterator<Item = &'b ObjectId>) -> anyhow::Result<BTreeSet<ObjectId>> {
        let mut revisions = git::lines(self.commits());
        revisions.extend(git::lines(known.map(|commit| format!("^{commit}"))));

        let output = self.scratch.pipe(&["rev-list", "--ignore-missing", "--stdin"], &revisions)?;
        String::from_utf8_lossy(&output).lines().map(ObjectId::parse).collect()
    }
}

impl GuestState {
    fn read(guest: &JailedGit<'_>, dir: &Path, fifos: &[PathBuf]) -> anyhow::Result<Self> {
        ensure!(fifos.is_empty(), "it contains a FIFO");
        ensure!(guest.run(&["rev-parse", "--git-common-dir"])? == ".git", "it refers to another directory");

        let mut omitted = Vec::new();
        // `for-each-ref` skips a damaged ref, such as the empty file that a crash can leave.
        if guest.run(&["rev-list", "--quiet", "--no-walk", "--all"]).is_err() {
            omitted.push("the commits of an unreadable branch or tag".to_owned());
        }
        if has_files(&dir.join(".git/worktrees")) {
            omitted.push("any uncommitted work in the other working trees of `git worktree list`".to_owned());
        }

        Ok(Self {
            objects: Some(dir.join(".git/objects")),
            head: guest.find("HEAD^{commit}")?,
            tips: list_tips(guest)?,
            index: guest.read_index()?,
            omitted,
        })
    }
}

fn list_tips(guest: &JailedGit<'_>) -> anyhow::Result<Vec<Tip>> {
    let mut tips = Vec::new();
    for line in guest.run(&["for-each-ref", "--format=%(refname) %(*objectname) %(objectname)"])?.lines() {
        // Only an annotated tag has all three fields.
        let [name, id, ..] = line.split_ascii_whitespace().collect::<Vec<_>>()[..] else { continue };

        if name == "refs/stash" {
            let log = guest.run(&["rev-list", "--walk-reflogs", name, "--"])?;
            let older = log.lines().filter(|other| *other != id);
            for (number, id) in [id].into_iter().chain(older).enumerate() {
                tips.push(Tip { name: format!("{name}/{number}"), commit: ObjectId::parse(id)? });
            }
        } else if !name.starts_with("refs/remotes/") {
            tips.push(Tip { name: name.to_owned(), commit: ObjectId::parse(id)? });
        }
    }

    Ok(tips)
}

/// Creates an empty repository that can read `objects`. See gitrepository-layout(5).
fn create_scratch(workspace: &Workspace, record: &Record, objects: Option<PathBuf>) -> anyhow::Result<PathBuf> {
    let dir = workspace.dir().join("scratch");
    trash::remove_tree(&dir)?;
    for name in ["", "info", "refs", "objects", "objects/info"] {
        fs::create_dir(dir.join(name))?;
    }

    let config = format!("[core]\nrepositoryFormatVersion=1\n[extensions]\nobjectFormat={}\n", record.object_format);
    fs::write(dir.join("config"), config + &record.config)?;
    fs::write(dir.join("info/exclude"), &record.excludes)?;
    fs::write(dir.join("HEAD"), "ref: refs/heads/unused\n")?;
    fs::write(dir.join("shallow"), git::lines(&record.shallow))?;
    fs::write(dir.join("objects/info/alternates"), git::lines(objects.iter().map(|path| path.display())))?;
    Ok(dir)
}

fn load_index(scratch: &JailedGit<'_>, index: &[IndexEntry]) -> anyhow::Result<()> {
    scratch.write_index(index)?;

    let mut skipped: Vec<&Path> = index.iter().filter(|entry| entry.is_skipped).map(|entry| &*entry.path).collect();
    if !skipped.is_empty() {
        let missing = BTreeSet::from_iter(git::split_paths(&scratch.pipe(&["ls-files", "-z", "--deleted"], b"")?));
        skipped.retain(|path| missing.contains(*path));
        scratch.skip(&skipped)?;
    }

    // Git would otherwise store unchanged files again, because it cannot update the times of borrowed objects.
    scratch.run(&["update-index", "-q", "--unmerged", "--ignore-submodules", "--refresh"]).map(drop)
}

fn write_tree(scratch: &JailedGit<'_>, excluded: &[PathBuf]) -> anyhow::Result<ObjectId> {
    let mut pathspecs = Vec::new();
    for path in excluded {
        let mut pathspec = OsString::from(":(exclude,literal)");
        pathspec.push(path.components().as_path());
        pathspecs.push(pathspec);
    }

    scratch.pipe(&["add", "--all", "--pathspec-from-file=-", "--pathspec-file-nul"], &git::join_paths(pathspecs))?;
    ObjectId::parse(&scratch.run(&["write-tree", "--missing-ok"])?)
}

/// Finds the repositories that Git does not list, because their directories have tracked files.
fn repositories_in_tracked_dirs(root: &Path, index: &[IndexEntry]) -> Vec<PathBuf> {
    let mut dirs: BTreeSet<&Path> = index.iter().flat_map(|entry| entry.path.ancestors().skip(1)).collect();
    dirs.remove(Path::new(""));

    let is_real = |path: &Path| path.exists() && path.canonicalize().is_ok_and(|real| real == path);
    dirs.iter().map(|dir| dir.join(".git")).filter(|path| is_real(&root.join(path))).collect()
}

/// Returns whether a directory may have entries. This follows the guest's symlinks, but tells the guest nothing.
fn has_files(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(mut entries) => entries.next().is_some(),
        Err(error) => !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
    }
}

fn quote(path: &Path) -> String {
    let start: String = path.to_string_lossy().chars().take(MAX_QUOTED_LEN).collect();
    format!("{start:?}")
}
