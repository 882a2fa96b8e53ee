//! Imports a snapshot into the user's repository. Only objects, and refs below `refs/nova/`, are written.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{ErrorKind, Seek};
use std::path::{Path, PathBuf};

use nova_local::disk;
use nova_local::home::Home;
use nova_local::shares::SharedPaths;
use nova_local_api::{Notes, Workload};
use serde::Serialize;

use crate::error::{OriginError, RepoError};
use crate::git::{self, ObjectId};
use crate::origin::Origin;
use crate::snapshot::{Snapshot, Source};
use crate::space;
use crate::workspace::{Record, Workspace};

/// Maximum length of the part of a ref's name that the guest chooses, in characters.
const MAX_LABEL_LEN: usize = 100;

/// The result of [`fetch`].
#[derive(Debug, Serialize)]
pub struct Fetched {
    /// The working tree whose repository has the refs.
    pub repository: PathBuf,
    /// `nova/NAME`, then the guest's other branches, tags and stashes.
    pub refs: Vec<FetchedRef>,
    /// Whether the first ref ends in a commit of the guest's uncommitted changes.
    pub has_uncommitted: bool,
    /// Printable descriptions of the parts that could not be fetched.
    pub omitted: Vec<String>,
    /// The ref of the files that the guest started with, if they had uncommitted changes.
    pub start: Option<String>,
    /// The commit to compare the first ref with, if its work must be taken as a patch instead of merged.
    pub patch_base: Option<String>,
    /// Warnings about the effects of a merge.
    pub notes: Notes,
}

/// A ref that [`fetch`] has written.
#[derive(Debug, Serialize)]
pub struct FetchedRef {
    /// The name, without `refs/`.
    pub name: String,
    pub commit: String,
    /// The ref that keeps its former commit, if that is not part of the new history.
    pub previous: Option<String>,
}

/// Fetches the work of `workload` into the repository that it was copied from, or else into the one at `path`.
///
/// # Errors
/// Fails without changing a ref if a new object is missing, or does not pass Git's strict checks.
pub fn fetch(home: &Home, workload: &Workload, path: Option<&Path>) -> Result<Fetched, RepoError> {
    let workspace = Workspace::new(home, workload);
    if !workspace.exists() {
        return Err(RepoError::NoWorkspace);
    }

    let _lock = workspace.lock()?;
    let mut record = workspace.load()?;
    let is_present = path.is_some() || record.origin.join(".git").exists();
    if !is_present {
        return Err(OriginError::Gone { path: record.origin }.into());
    }

    let origin = Origin::find(path.unwrap_or(&record.origin), &SharedPaths::load(home)?)?;

    if disk::is_low(home) {
        disk::adjust_reserves(home);
    }

    let snapshot = import_snapshot(&origin, &workspace, &record)?;
    import_start(&origin, &workspace, &snapshot, workload, &mut record)?;

    let user_head = origin.git.find("HEAD^{commit}")?;
    record.merged_commit = find_merged(&origin, user_head.as_ref(), &record)?;
    record.applied_commit = find_applied(&origin, &record);

    let tree = restore_oversized(&origin, &snapshot, &record)?;
    let mut notes = check_new_files(&origin, &tree)?;
    let head = snapshot.head.clone().or(record.base.clone());
    let parents = choose_parents(&origin, head.as_ref(), &record, &mut notes)?;
    let message = format!("Uncommitted changes of {}\n\nWorkload: {}\n", workload.name, workload.pod_uid);
    let commit = commit_files(&origin, &tree, &parents, record.snapshot_commit.as_ref(), &message)?;

    let commits = name_commits(workload, &commit, record.start_commit.as_ref(), &snapshot);
    check_complete(&origin, &commits)?;

    let has_uncommitted = !origin.git.has_tree(head.as_ref(), &tree)?;
    let start = record.start_commit.as_ref().map(|_| start_ref(workload));
    let fallback_base = check_merge_base(&origin, user_head.as_ref(), &commit, &record, &mut notes)?;
    let applied = record.applied_commit.as_ref().map(|commit| commit.short().to_owned());
    let patch_base = applied.or(start.clone()).or(fallback_base);

    // An earlier fetch may have the files that are now left out.
    let replaceable = record.snapshot_commit.as_ref().filter(|_| snapshot.oversized.is_empty());
    let refs = update_refs(&origin, commits, replaceable)?;

    record.saved_commits = snapshot.commits().cloned().collect();
    record.saved_tree = Some(snapshot.tree);
    record.fetched_commit = Some(commit.clone());
    record.snapshot_commit = Some(commit).filter(|commit| Some(commit) != head.as_ref());
    if let Err(error) = workspace.save(&record) {
        notes.push(format!("warning: `nova rm` will not know of this fetch, and needs --discard: {error}"));
    }

    Ok(Fetched { repository: origin.root, refs, has_uncommitted, omitted: snapshot.omitted, start, patch_base, notes })
}

fn import_snapshot(origin: &Origin, workspace: &Workspace, record: &Record) -> Result<Snapshot, RepoError> {
    let objects_dir = origin.objects_dir();
    let receiver_has_base = match &record.base {
        Some(base) => origin.has_commit(base)?,
        None => false,
    };

    let source =
        Source { workspace, record, receiver_has_base, dir: workspace.tree(), destination: Some(&objects_dir) };
    let snapshot = Snapshot::take(&source)?.shrink_to_fit(&source)?;

    import_pack(origin, snapshot.pack(&source)?, snapshot.scratch_dir())?;
    Ok(snapshot)
}

fn import_pack(origin: &Origin, mut pack: File, scratch_dir: &Path) -> Result<(), RepoError> {
    if pack.metadata()?.len() > space::usable(&origin.objects_dir()).bytes {
        return Err(OriginError::DiskFull { root: origin.root.clone() }.into());
    }

    // Git leaves a refused pack where it was writing it.
    let quarantine = tempfile::tempdir_in(scratch_dir)?;
    let copy = quarantine.path().join("new.pack");
    let mut checker = origin.git.clone();
    checker.jail.write(quarantine.path());

    let args = ["index-pack", "--stdin", "--fsck-objects", &copy.to_string_lossy()];
    checker
        .pipe_from_file(&args, pack.try_clone()?)
        .map_err(|cause| RepoError::ObjectsRefused { cause: Box::new(cause) })?;
    drop(quarantine);

    pack.rewind()?;
    origin.object_writer()?.pipe_from_file(&["index-pack", "--stdin"], pack).map(drop)
}

/// Commits the uncommitted changes that the copy had.
fn import_start(
    origin: &Origin,
    workspace: &Workspace,
    snapshot: &Snapshot,
    workload: &Workload,
    record: &mut Record,
) -> Result<(), RepoError> {
    let Some(tree) = &record.start_tree else { return Ok(()) };
    if origin.git.has_tree(record.start_commit.as_ref(), tree)? {
        return Ok(());
    }
    import_pack(origin, File::open(workspace.start_pack())?, snapshot.scratch_dir())?;

    let message = format!("Uncommitted changes before {}\n", workload.name);
    let commit = commit_files(origin, tree, record.base.as_slice(), None, &message)?;
    record.start_commit = Some(commit);
    Ok(())
}

/// Returns the snapshot's tree with the user's versions of the files that did not fit. Taking the work would otherwise
/// delete or revert them.
fn restore_oversized(origin: &Origin, snapshot: &Snapshot, record: &Record) -> Result<ObjectId, RepoError> {
    let known = record.applied_commit.as_ref().or(record.merged_commit.as_ref()).or(record.start_commit.as_ref());
    let Some(known) = known.filter(|_| !snapshot.oversized.is_empty()) else { return Ok(snapshot.tree.clone()) };

    let mut git = origin.object_writer()?;
    git.jail.write(snapshot.scratch_dir());
    git.jail.env("GIT_INDEX_FILE", snapshot.scratch_dir().join("restored").to_string_lossy());

    git.run(&["read-tree", known.as_str()])?;
    let oversized = BTreeSet::from_iter(&snapshot.oversized);
    let mut entries = git.read_index()?;
    entries.retain(|entry| oversized.contains(&entry.path));

    git.run(&["read-tree", snapshot.tree.as_str()])?;
    git.write_index(&entries)?;
    ObjectId::parse(&git.run(&["write-tree", "--missing-ok"])?)
}

/// Returns the latest commit that a fetch has made and the user has merged.
fn find_merged(origin: &Origin, user_head: Option<&ObjectId>, record: &Record) -> Result<Option<ObjectId>, RepoError> {
    let Some(user_head) = user_head else { return Ok(None) };

    for commit in record.snapshot_commit.iter().chain(&record.merged_commit) {
        if origin.is_ancestor(commit, user_head)? {
            return Ok(Some(commit.clone()));
        }
    }
    Ok(None)
}

/// After a start with uncommitted changes, returns the latest fetched commit whose changes are in the user's files.
fn find_applied(origin: &Origin, record: &Record) -> Option<ObjectId> {
    let start = record.start_commit.as_ref()?;

    for commit in record.fetched_commit.iter().chain(&record.applied_commit) {
        // A later commit can undo a change of an earlier one, which the patch from the start does not show.
        let earlier = record.applied_commit.as_ref().filter(|applied| *applied != commit);
        if earlier.into_iter().chain([start]).all(|base| is_applied(origin, base, commit)) {
            return Some(commit.clone());
        }
    }
    None
}

/// Any failure counts as no. The next patch then repeats these changes, so no work is skipped.
fn is_applied(origin: &Origin, base: &ObjectId, commit: &ObjectId) -> bool {
    let Ok(patch) = origin.git.pipe(&["diff-tree", "--binary", base.as_str(), commit.as_str()], b"") else {
        return false;
    };

    // A change of mode, or of repeated lines, can apply in both directions.
    let applies = |args| origin.git.pipe(args, &patch).is_ok();
    applies(&["apply", "--check", "--reverse"]) && !applies(&["apply", "--check"])
}

/// Returns the guest's `head`, and the commits of the user that the result must also descend from.
fn choose_parents(
    origin: &Origin,
    head: Option<&ObjectId>,
    record: &Record,
    notes: &mut Notes,
) -> Result<Vec<ObjectId>, RepoError> {
    let mut parents = Vec::from_iter(head.cloned());

    // The guest does not know the commit of an earlier fetch. Without it, the same changes would conflict.
    if let Some(merged) = &record.merged_commit {
        if let Some(head) = head
            && origin.is_ancestor(head, merged)?
        {
            parents.clear();
        }
        parents.push(merged.clone());
        return Ok(parents);
    }

    // A guest that chooses the merge bases can undo the user's commits, while `git diff HEAD...` shows nothing of it.
    if let (Some(head), Some(base)) = (head, &record.base)
        && !origin.is_ancestor(base, head)?
        && origin.has_commit(base)?
    {
        notes.push(format!(
            "warning: its HEAD does not descend from your commit {}: look for undone work",
            base.short()
        ));
        parents.push(base.clone());
    }
    Ok(parents)
}

/// Returns a base for a patch, unless `git diff HEAD...COMMIT` shows all that a merge would change. The diff uses one
/// merge base, and the merge all of them.
fn check_merge_base(
    origin: &Origin,
    user_head: Option<&ObjectId>,
    commit: &ObjectId,
    record: &Record,
    notes: &mut Notes,
) -> Result<Option<String>, RepoError> {
    let Some(user_head) = user_head else { return Ok(None) };
    let bases = origin.git.query(&["merge-base", "--all", user_head.as_str(), commit.as_str()])?.unwrap_or_default();
    if bases.lines().count() == 1 {
        return Ok(None);
    }

    notes.push("warning: it has no single merge base with your HEAD, so a merge could hide changes".into());
    let base = record.merged_commit.as_ref().or(record.base.as_ref()).unwrap_or(user_head);
    Ok(Some(base.short().to_owned()))
}

/// Returns a commit that has `tree`: the only parent, the commit of the `previous` fetch, or a new child of `parents`.
fn commit_files(
    origin: &Origin,
    tree: &ObjectId,
    parents: &[ObjectId],
    previous: Option<&ObjectId>,
    message: &str,
) -> Result<ObjectId, RepoError> {
    if let [parent] = parents
        && origin.git.has_tree(Some(parent), tree)?
    {
        return Ok(parent.clone());
    }

    if let Some(previous) = previous
        && origin.git.has_tree(Some(previous), tree)?
        && origin.git.pipe(&["rev-parse", &format!("{previous}^@")], b"")? == git::lines(parents)
    {
        return Ok(previous.clone());
    }

    let mut args = vec!["commit-tree", tree.as_str()];
    for parent in parents {
        args.extend(["-p", parent.as_str()]);
    }

    let output = origin.object_writer()?.pipe(&args, message.as_bytes())?;
    ObjectId::parse(String::from_utf8_lossy(&output).trim_end())
}

/// Warns about the new files of `tree` that a merge would handle badly. It overwrites an ignored file without asking.
fn check_new_files(origin: &Origin, tree: &ObjectId) -> Result<Notes, RepoError> {
    let listing = origin.git.pipe(&["ls-tree", "-r", "-z", "--name-only", tree.as_str()], b"")?;
    let mut paths = BTreeSet::from_iter(git::split_paths(&listing));
    for entry in origin.git.read_index()? {
        paths.remove(&entry.path);
    }

    let filtered = origin.filtered(paths.iter())?;
    for path in origin.untracked()? {
        paths.remove(&path);
    }
    paths.retain(|path| !origin.root.join(path).symlink_metadata().is_err_and(|it| it.kind() == ErrorKind::NotFound));

    let warnings = [
        crate::warning("a merge or checkout would replace your ignored files", &paths),
        crate::warning("new files have not passed through your filter, such as Git LFS or git-crypt", &filtered),
    ];
    Ok(warnings.into_iter().flatten().collect())
}

fn start_ref(workload: &Workload) -> String {
    format!("nova/{}+start", workload.name)
}

/// Chooses the refs. No workload has a `+` in its name, and the guest's part is safe to paste into a shell.
fn name_commits(
    workload: &Workload,
    main: &ObjectId,
    start: Option<&ObjectId>,
    snapshot: &Snapshot,
) -> BTreeMap<String, ObjectId> {
    let prefix = format!("nova/{}", workload.name);
    let mut commits = BTreeMap::from([(prefix.clone(), main.clone())]);
    commits.extend(start.map(|commit| (start_ref(workload), commit.clone())));

    for tip in &snapshot.tips {
        let label = tip.name.trim_start_matches("refs/").trim_start_matches("heads/").chars().take(MAX_LABEL_LEN);
        let label: String = label.map(|c| if c.is_ascii_alphanumeric() || c == '_' { c } else { '-' }).collect();

        let mut name = format!("{prefix}+{label}");
        if commits.contains_key(&name) || name == start_ref(workload) {
            name = format!("{name}+{}", tip.commit.short());
        }
        commits.insert(name, tip.commit.clone());
    }

    commits
}

/// Checks that the repository has every object that the commits need, as `git fetch` does.
fn check_complete(origin: &Origin, commits: &BTreeMap<String, ObjectId>) -> Result<(), RepoError> {
    let mut args = vec!["rev-list", "--quiet", "--objects", "--stdin", "--not", "--all"];
    if origin.settings.is_partial_clone() {
        args.push("--exclude-promisor-objects");
    }

    let revisions = git::lines(commits.values().map(|commit| format!("{commit}^{{commit}}")));
    origin.git.pipe(&args, &revisions).map_err(|cause| RepoError::IncompleteHistory { cause: Box::new(cause) })?;
    Ok(())
}

/// Writes all refs in one transaction.
fn update_refs(
    origin: &Origin,
    commits: BTreeMap<String, ObjectId>,
    replaceable: Option<&ObjectId>,
) -> Result<Vec<FetchedRef>, RepoError> {
    let listing = origin.git.run(&["for-each-ref", "--format=%(refname:lstrip=1) %(objectname)", "refs/nova"])?;
    let existing: BTreeMap<_, _> = listing.lines().filter_map(|line| line.split_once(' ')).collect();

    let mut updates = String::new();
    let mut refs = Vec::new();
    for (name, commit) in commits {
        let mut previous = None;
        match existing.get(name.as_str()) {
            None => updates += &format!("create refs/{name} {commit}\n"),
            Some(old) => {
                let old = ObjectId::parse(old)?;
                if old != commit && !is_superseded(origin, &old, &commit, replaceable)? {
                    let backup = previous.insert(format!("{name}+was+{}", old.short()));
                    updates += &format!("update refs/{backup} {old}\n");
                }
                updates += &format!("update refs/{name} {commit} {old}\n");
            }
        }

        refs.push(FetchedRef { name, commit: commit.to_string(), previous });
    }

    let args = ["update-ref", "--no-deref", "--create-reflog", "-m", "nova fetch", "--stdin"];
    origin.ref_writer()?.pipe(&args, updates.as_bytes())?;
    Ok(refs)
}

/// Returns whether `new` continues `old`. The `replaceable` commit stays only in the reflog.
fn is_superseded(
    origin: &Origin,
    old: &ObjectId,
    new: &ObjectId,
    replaceable: Option<&ObjectId>,
) -> Result<bool, RepoError> {
    let dropped = origin.git.run(&["rev-list", "--max-count=2", old.as_str(), &format!("^{new}"), "--"])?;
    Ok(dropped.is_empty() || replaceable.is_some_and(|own| own.as_str() == dropped))
}
