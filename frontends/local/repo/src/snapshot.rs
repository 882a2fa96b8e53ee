//! Reads the commits and files of a guest's repository, without changing it.
//!
//! The guest's configuration applies only while its refs and index are listed. Files are hashed in a scratch repository
//! that borrows its objects, and has no filters or hooks. All results are untrusted.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::{RepoError, SnapshotError};
use crate::git::{self, IndexEntry, ObjectId};
use crate::jail::{JailedGit, LIST_TIMEOUT};
use crate::space::{Budget, ScratchDir};
use crate::staging::{self, Staged, has_files};
use crate::workspace::{Record, Workspace};

/// Time allowed for one command, which may hash every file. A guest can block it with a FIFO.
const TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of files that are named because they do not fit.
const MAX_NAMED_FILES: usize = 10;
/// Bounds the refs that a guest can add to the user's repository.
const MAX_TIPS: usize = 1000;
/// Maximum length of a path in a message, in characters.
const MAX_QUOTED_LEN: usize = 200;

/// The state of a guest's repository.
pub(crate) struct Snapshot {
    scratch: JailedGit,
    scratch_dir: ScratchDir,
    budget: Budget,
    pub(crate) head: Option<ObjectId>,
    /// The files of the working tree, except ignored ones.
    pub(crate) tree: ObjectId,
    /// The files whose changes `tree` lacks, because they do not fit.
    pub(crate) oversized: Vec<PathBuf>,
    /// The branches, tags and stashes that have new commits which `head` lacks.
    pub(crate) tips: Vec<Tip>,
    /// Printable descriptions of the parts that are not included.
    pub(crate) omitted: Vec<String>,
}

/// A named commit.
pub(crate) struct Tip {
    /// Such as `refs/heads/main` or `refs/stash/0`.
    pub(crate) name: String,
    pub(crate) commit: ObjectId,
}

/// The inputs of a snapshot.
pub(crate) struct Source<'a> {
    /// The caller holds its lock.
    pub(crate) workspace: &'a Workspace,
    pub(crate) record: &'a Record,
    /// False if the user has pruned the commit that was copied, or fetches into another clone.
    pub(crate) receiver_has_base: bool,
    /// The working tree.
    pub(crate) dir: &'a Path,
    /// A directory on the file system that must have room for the result. Without one, every file is taken.
    pub(crate) destination: Option<&'a Path>,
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

impl Snapshot {
    /// Reads a working tree. If its `.git` is damaged, the result has only the files.
    pub(crate) fn take(source: &Source<'_>) -> Result<Self, RepoError> {
        let mut guest = JailedGit::new()?.in_repository(source.dir, Path::new(".git"));
        guest.timeout = LIST_TIMEOUT;

        // This only spares the wait for a timeout.
        let listing = guest.search(source.dir, &["-path", "*/.git*", "-xtype", "p", "-printf", r"%P\0"]);
        let fifos = git::split_paths(&listing.unwrap_or_default());
        if let Some(fifo) = fifos.iter().find(|path| !path.starts_with(".git")) {
            return Err(SnapshotError::Fifo { quoted_path: quote(fifo) }.into());
        }

        let state = GuestState::read(&guest, source.dir, &fifos);
        state.and_then(|state| Self::build(source, state)).or_else(|error| {
            let omitted = vec![format!("the unreadable history in .git ({error})")];
            Self::build(source, GuestState { omitted, ..GuestState::default() })
        })
    }

    /// If the guest has committed or staged more than there is room for, returns a snapshot of only its files.
    pub(crate) fn shrink_to_fit(self, source: &Source<'_>) -> Result<Self, RepoError> {
        let args = ["rev-list", "--objects", "--disk-usage", "--missing=allow-any", "--stdin"];
        let usage = self.scratch.pipe(&args, &self.new_revisions(source)?)?;
        if self.budget.fits(String::from_utf8_lossy(&usage).trim_end().parse()?) {
            return Ok(self);
        }

        let state = GuestState {
            objects: Some(source.dir.join(".git/objects")),
            index: self.into_base_index(source.record)?,
            omitted: vec!["its commits, which do not fit on the disk".to_owned()],
            ..GuestState::default()
        };
        Self::build(source, state)
    }

    /// Returns a directory for temporary files.
    pub(crate) fn scratch_dir(&self) -> &Path {
        self.scratch_dir.path()
    }

    /// Returns whether the user has all of its commits and files.
    pub(crate) fn is_saved(&self, record: &Record) -> Result<bool, RepoError> {
        if !self.commits_beyond(record.base.iter().chain(&record.saved_commits))?.is_empty() {
            return Ok(false);
        }
        if record.saved_tree.as_ref() == Some(&self.tree) {
            return Ok(true);
        }

        self.scratch.has_tree(self.head.as_ref(), &self.tree)
    }

    pub(crate) fn commits(&self) -> impl Iterator<Item = &ObjectId> {
        self.head.iter().chain(self.tips.iter().map(|tip| &tip.commit))
    }

    /// Returns a pack of the objects that the receiver may lack.
    pub(crate) fn pack(&self, source: &Source<'_>) -> Result<File, RepoError> {
        // Without deltas, the pack cannot expand much when it is checked.
        let args = ["pack-objects", "-q", "--revs", "--stdout", "--no-sparse", "--window=0", "--no-reuse-object"];
        self.scratch.pipe_to_file(&args, &self.new_revisions(source)?, self.scratch_dir())
    }

    fn new_revisions(&self, source: &Source<'_>) -> Result<Vec<u8>, RepoError> {
        let mut revisions = git::lines(self.commits().chain([&self.tree]));
        if let Some(base) = &source.record.base
            && self.scratch.find(&format!("{base}^{{tree}}"))?.is_some()
        {
            let sign = if source.receiver_has_base { "^" } else { "" };
            revisions.extend(format!("{sign}{base}\n{sign}{base}^{{tree}}\n").bytes());
        }
        Ok(revisions)
    }

    /// Returns an index of the commit that was copied, in which the same files are outside a sparse checkout.
    fn into_base_index(self, record: &Record) -> Result<Vec<IndexEntry>, RepoError> {
        let Some(base) = &record.base else { return Ok(Vec::new()) };
        let current = self.scratch.read_index()?;
        let skipped: BTreeSet<_> = current.iter().filter(|entry| entry.is_skipped).map(|entry| &entry.path).collect();

        self.scratch.run(&["read-tree", base.as_str()])?;
        let mut index = self.scratch.read_index()?;
        for entry in &mut index {
            entry.is_skipped = skipped.contains(&entry.path);
        }
        Ok(index)
    }

    fn build(source: &Source<'_>, state: GuestState) -> Result<Self, RepoError> {
        let Source { workspace, record, dir, destination, .. } = source;
        let GuestState { objects, head, tips, index, mut omitted } = state;

        let scratch_dir = ScratchDir::create(&workspace.home, workspace.dir())?;
        let budget = destination.map_or(Budget::UNLIMITED, |dir| Budget::measure(&scratch_dir, dir));
        let scratch = create_scratch(scratch_dir.path(), source, objects)?;
        let Staged { tree, nested, oversized, invalid } = staging::stage(&scratch, dir, &index, budget.for_files())?;

        let hidden = repositories_in_tracked_dirs(dir, &index);
        omitted.extend(hidden.iter().map(|path| format!("the history in {}", quote(path))));
        omitted.extend(nested.iter().map(|path| format!("the nested repository {}", quote(path))));
        omitted.extend(
            invalid.iter().take(MAX_NAMED_FILES).map(|path| format!("{}, whose name Git reserves", quote(path))),
        );
        omitted.extend(describe_oversized(&oversized));

        let mut snapshot = Self { scratch, scratch_dir, budget, head, tree, oversized, tips, omitted };

        let new = snapshot.commits_beyond(record.base.iter().chain(&snapshot.head))?;
        snapshot.tips.retain(|tip| new.contains(&tip.commit));
        if snapshot.tips.len() > MAX_TIPS {
            return Err(SnapshotError::TooManyTips { max: MAX_TIPS }.into());
        }
        Ok(snapshot)
    }

    /// Returns the commits that are not in the history of `known`, some of which the guest may have deleted.
    fn commits_beyond<'b>(&self, known: impl Iterator<Item = &'b ObjectId>) -> Result<BTreeSet<ObjectId>, RepoError> {
        let mut revisions = git::lines(self.commits());
        revisions.extend(git::lines(known.map(|commit| format!("^{commit}"))));

        let output = self.scratch.pipe(&["rev-list", "--ignore-missing", "--stdin"], &revisions)?;
        String::from_utf8_lossy(&output).lines().map(ObjectId::parse).collect()
    }
}

impl GuestState {
    fn read(guest: &JailedGit, dir: &Path, fifos: &[PathBuf]) -> Result<Self, RepoError> {
        if !fifos.is_empty() {
            return Err(SnapshotError::FifoInGitDir.into());
        }
        if guest.run(&["rev-parse", "--git-common-dir"])? != ".git" {
            return Err(SnapshotError::ForeignGitDir.into());
        }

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

fn list_tips(guest: &JailedGit) -> Result<Vec<Tip>, RepoError> {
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
fn create_scratch(dir: &Path, source: &Source<'_>, objects: Option<PathBuf>) -> Result<JailedGit, RepoError> {
    let record = source.record;
    for name in ["info", "refs", "objects", "objects/info"] {
        fs::create_dir(dir.join(name))?;
    }

    let config = format!("[core]\nrepositoryFormatVersion=1\n[extensions]\nobjectFormat={}\n", record.object_format);
    fs::write(dir.join("config"), config + &record.config)?;
    fs::write(dir.join("info/exclude"), &record.excludes)?;
    fs::write(dir.join("HEAD"), "ref: refs/heads/unused\n")?;
    fs::write(dir.join("shallow"), git::lines(&record.shallow))?;
    fs::write(dir.join("objects/info/alternates"), git::lines(objects.iter().map(|path| path.display())))?;

    let mut git = JailedGit::new()?.in_repository(source.dir, dir);
    git.jail.write(dir);
    git.timeout = TIMEOUT;
    git.watched = Some(dir.to_owned());
    Ok(git)
}

fn describe_oversized(paths: &[PathBuf]) -> Vec<String> {
    let (named, others) = paths.split_at(paths.len().min(MAX_NAMED_FILES));
    let mut parts: Vec<_> =
        named.iter().map(|path| format!("{}, which does not fit on the disk", quote(path))).collect();

    let top_entries: BTreeSet<_> = others.iter().filter_map(|path| path.iter().next()).collect();
    if !top_entries.is_empty() {
        let names: Vec<_> = top_entries.iter().take(MAX_NAMED_FILES).map(|name| quote(name.as_ref())).collect();
        parts.push(format!("{} more files that do not fit, including those at {}", others.len(), names.join(", ")));
    }
    parts
}

/// Finds the repositories that Git does not list, because their directories have tracked files.
fn repositories_in_tracked_dirs(root: &Path, index: &[IndexEntry]) -> Vec<PathBuf> {
    let mut dirs = staging::tracked_dirs(index);
    dirs.remove(Path::new(""));

    let is_real = |path: &Path| path.exists() && path.canonicalize().is_ok_and(|real| real == path);
    dirs.iter().map(|dir| dir.join(".git")).filter(|path| is_real(&root.join(path))).collect()
}

fn quote(path: &Path) -> String {
    let start: String = path.to_string_lossy().chars().take(MAX_QUOTED_LEN).collect();
    format!("{start:?}")
}
