//! Fills a workspace from the user's repository.
//!
//! `git clone` would run the repository's configuration, hard-link its objects and include unreachable ones. This
//! starts from an empty repository instead, and adds only the history of `HEAD`, the index and the files.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};

use nova_daemon::files::parent_dir;
use nova_images::space::Footprint;
use nova_local::home::create_private_dir;
use nova_local_api::Notes;
use nova_model::spec::MountSpec;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2, readlinkat};
use rustix::io::Errno;

use crate::error::{OriginError, RepoError};
use crate::git::{self, IndexEntry, ObjectId};
use crate::jail::{AUTHOR, AUTHOR_EMAIL, JailedGit};
use crate::origin::Origin;
use crate::snapshot::{Snapshot, Source};
use crate::workspace::{Record, Workspace};

/// The new repository, which no guest has seen yet.
struct NewRepository<'a> {
    origin: &'a Origin,
    dir: PathBuf,
    git: JailedGit,
    index: Vec<IndexEntry>,
    notes: Notes,
}

/// Copies `origin` for a workload that has not been started. Returns warnings about the parts that are left out.
pub fn copy(origin: &Origin, workspace: &Workspace, mounts: &[MountSpec]) -> Result<Notes, RepoError> {
    origin.check_selection()?;
    create_private_dir(workspace.dir())?;
    let _lock = workspace.lock()?;

    let mut record = Record {
        origin: origin.root.clone(),
        object_format: origin.object_format.clone(),
        base: origin.git.find("HEAD^{commit}")?,
        shallow: origin.shallow_commits()?,
        excludes: origin.excludes()? + &exclude_mount_points(mounts),
        config: origin.settings.comparison_config()?,
        ..Record::default()
    };

    let dir = workspace.dir().join("new");
    fs::create_dir(&dir)?;
    let git = JailedGit::new()?.in_repository(&dir, &dir.join(".git")).writing(&dir)?;

    let mut new = NewRepository { origin, dir, git, index: origin.git.read_index()?, notes: Notes::new() };
    new.init(&record)?;
    new.copy_history(record.base.as_ref())?;
    new.copy_working_tree(workspace.home.dir())?;

    if origin.has_unfinished_operation() {
        new.notes
            .push("warning: the copy has the files of your unfinished merge or rebase, but cannot continue it".into());
    }

    record_start(origin, workspace, &new.dir, &mut record)?;
    workspace.save(&record)?;

    fs::rename(&new.dir, workspace.tree())?;
    Ok(new.notes)
}

/// Keeps the user's uncommitted changes, so that a fetch can tell them from the guest's.
fn record_start(origin: &Origin, workspace: &Workspace, dir: &Path, record: &mut Record) -> Result<(), RepoError> {
    let source = Source { workspace, record, receiver_has_base: true, dir, destination: None };
    let snapshot = Snapshot::take(&source)?;
    if !origin.git.has_tree(record.base.as_ref(), &snapshot.tree)? {
        io::copy(&mut snapshot.pack(&source)?, &mut File::create(workspace.start_pack())?)?;
        record.start_tree = Some(snapshot.tree.clone());
    }

    record.saved_tree = Some(snapshot.tree);
    Ok(())
}

/// Returns patterns for the empty files that the runtime creates in the copy to mount others on.
fn exclude_mount_points(mounts: &[MountSpec]) -> String {
    let mut patterns = String::new();
    let Some(root) = mounts.iter().find(|mount| mount.workspace) else { return patterns };

    for mount in mounts.iter().filter(|mount| !mount.workspace) {
        let Ok(path) = Path::new(&mount.target).strip_prefix(&root.target) else { continue };
        patterns.push('/');
        for c in path.to_string_lossy().chars() {
            if matches!(c, '\\' | '*' | '?' | '[' | ' ') {
                patterns.push('\\');
            }
            patterns.push(c);
        }
        patterns.push('\n');
    }

    patterns
}

impl NewRepository<'_> {
    fn init(&self, record: &Record) -> Result<(), RepoError> {
        self.git.run(&["init", "--quiet", "--template=", "--object-format", &record.object_format])?;
        self.git.run(&["config", "user.name", AUTHOR])?;
        self.git.run(&["config", "user.email", AUTHOR_EMAIL])?;

        // Tools expect these parts of the default template.
        for name in [".git/hooks", ".git/info"] {
            fs::create_dir_all(self.dir.join(name))?;
        }

        let config = self.dir.join(".git/config");
        fs::write(&config, fs::read_to_string(&config)? + &record.config)?;
        fs::write(self.dir.join(".git/info/exclude"), &record.excludes)?;
        if !record.shallow.is_empty() {
            fs::write(self.dir.join(".git/shallow"), git::lines(&record.shallow))?;
        }
        Ok(())
    }

    fn copy_history(&mut self, head: Option<&ObjectId>) -> Result<(), RepoError> {
        let mut revisions = git::lines(head);
        let mut updates = String::new();

        let branch = self.origin.git.query(&["symbolic-ref", "--quiet", "HEAD"])?;
        if let Some(branch) = &branch {
            self.git.run(&["symbolic-ref", "HEAD", branch])?;
        }

        if let Some(head) = head {
            updates = format!("update {} {head}\n", branch.as_deref().unwrap_or("HEAD"));

            // Builds derive their version from tags.
            let args = ["for-each-ref", "--format=%(refname) %(objectname)", "--merged", head.as_str(), "refs/tags"];
            for (name, id) in self.origin.git.run(&args)?.lines().filter_map(|line| line.split_once(' ')) {
                revisions.extend(git::lines([id]));
                updates += &format!("update {name} {id}\n");
            }
        }

        let staged = self.index.iter().filter(|entry| !entry.is_submodule() && !entry.is_skipped);
        revisions.extend(git::lines(staged.map(|entry| &entry.id)));
        self.copy_objects(&revisions)?;

        self.git.pipe(&["update-ref", "--no-deref", "--stdin"], updates.as_bytes()).map(drop)
    }

    fn copy_objects(&mut self, revisions: &[u8]) -> Result<(), RepoError> {
        let mut sender = vec!["pack-objects", "-q", "--revs", "--stdout", "--delta-base-offset"];
        let mut receiver = vec!["index-pack", "--stdin"];

        if self.origin.settings.is_partial_clone() {
            sender.push("--missing=allow-any");
            receiver.push("--promisor");
            self.git.run(&["config", "remote.origin.promisor", "true"])?;
            self.notes
                .push("warning: the repository is a partial clone, so the copy lacks the same objects".to_owned());
        }

        let pack = self.origin.git.pipe_to_file(&sender, revisions, &self.dir)?;
        Footprint { bytes: pack.metadata()?.len(), inodes: 1 }.check(&self.dir)?;

        self.git.pipe_from_file(&receiver, pack).map(drop)
    }

    /// Copies the index and the files, except those in the directory `private`.
    fn copy_working_tree(&mut self, private: &Path) -> Result<(), RepoError> {
        let (mut nested, mut paths): (BTreeSet<_>, BTreeSet<_>) =
            self.origin.untracked()?.into_iter().partition(|path| git::is_repository(path));
        let filtered = self.origin.filtered(self.index.iter().map(|entry| &entry.path))?;

        // These come from the index. The user's version may be decrypted, or hold local secrets.
        let mut stored = Vec::new();
        let mut absent = Vec::new();
        for entry in &self.index {
            let path = entry.path.as_path();
            let is_stored = entry.is_skipped || entry.is_assumed || filtered.contains(path);

            if entry.is_submodule() {
                nested.insert(path.to_owned());
                stored.push(path);
            } else if is_stored && self.origin.root.join(path).symlink_metadata().is_ok() {
                stored.push(path);
            } else if entry.is_skipped {
                absent.push(path);
            } else {
                paths.insert(path.to_owned());
            }
        }

        paths.retain(|path| !self.origin.root.join(path).starts_with(private));
        self.copy_files(&paths)?;

        self.git.write_index(&self.index)?;
        self.git.skip(&absent)?;
        self.git.pipe(&["checkout-index", "--force", "-z", "--stdin"], &git::join_paths(stored))?;
        self.git.run(&["update-index", "-q", "--unmerged", "--refresh"])?;

        self.warn("submodules and nested repositories are not copied", &nested);
        self.warn("files of Git LFS and other filters are copied as Git stores them, such as pointers", &filtered);
        Ok(())
    }

    fn copy_files(&self, paths: &BTreeSet<PathBuf>) -> Result<(), RepoError> {
        let mut links = BTreeMap::new();
        for path in paths {
            let is_valid = path.components().all(|part| matches!(part, Component::Normal(name) if name != ".git"));
            if !is_valid {
                return Err(OriginError::InvalidIndexPath { path: path.to_owned() }.into());
            }

            let copied = copy_file(&self.origin.root.join(path), &self.dir.join(path));
            if let Some(target) = copied.map_err(|cause| RepoError::Copy { path: path.to_owned(), cause })? {
                links.insert(path, target);
            }
        }

        // Last, so that nothing is written through them.
        for (path, target) in links {
            symlink(target, self.dir.join(path)).map_err(|cause| RepoError::Copy { path: path.to_owned(), cause })?;
        }
        Ok(())
    }

    fn warn(&mut self, problem: &str, paths: &BTreeSet<PathBuf>) {
        self.notes.extend(crate::warning(problem, paths));
    }
}

/// Copies a regular file, if it exists. For a symlink, creates only the parent and returns the target.
fn copy_file(from: &Path, to: &Path) -> io::Result<Option<PathBuf>> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let found = match openat2(CWD, from, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
        // To Git, a file beyond a symlink is deleted too.
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
        opened => File::from(opened?),
    };

    let metadata = found.metadata()?;
    fs::create_dir_all(parent_dir(to))?;
    if metadata.is_symlink() {
        let target = readlinkat(&found, "", Vec::new())?;
        return Ok(Some(OsStr::from_bytes(target.as_bytes()).into()));
    }

    if metadata.is_file() {
        Footprint { bytes: metadata.len(), inodes: 1 }.check(parent_dir(to))?;
        let mut source = File::open(format!("/proc/self/fd/{}", found.as_raw_fd()))?;
        let mut copy = File::create_new(to)?;

        io::copy(&mut source, &mut copy)?;
        copy.set_permissions(Permissions::from_mode(if metadata.mode() & 0o100 == 0 { 0o644 } else { 0o755 }))?;
        copy.set_modified(metadata.modified()?)?;
    }
    Ok(None)
}
