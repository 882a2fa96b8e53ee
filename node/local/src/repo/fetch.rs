//! Imports a snapshot into the user's repository. Only objects, and refs below `refs/nova/`, are written.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{ErrorKind, Seek};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use nova_images::space::Footprint;
use nova_proto::local::{Notes, Workload};
use serde::Serialize;

use super::git::{self, Git, ObjectId};
use super::origin::Origin;
use super::snapshot::Snapshot;
use super::workspace::{Record, Workspace};
use crate::home::Home;
use crate::shares::SharedPaths;

/// Maximum length of the part of a ref's name that the guest chooses, in characters.
const MAX_LABEL_LEN: usize = 100;
/// A pack up to this size is imported even on a low disk, so that the user can then remove the workload.
const MAX_UNCHECKED_BYTES: u64 = 4 << 20;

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
pub fn fetch(home: &Home, workload: &Workload, path: Option<&Path>) -> anyhow::Result<Fetched> {
    let workspace = Workspace::new(home, workload);
    ensure!(workspace.exists(), "it was not run with --repo: copy its files with `nova cp`");

    let _lock = workspace.lock()?;
    let mut record = workspace.load()?;
    let is_present = path.is_some() || record.origin.join(".git").exists();
    ensure!(is_present, "{} is no longer a repository: name another with --repo", record.origin.display());
    let origin = Origin::find(path.unwrap_or(&record.origin), &SharedPaths::load(home)?)?;

    let snapshot = Snapshot::take(&workspace, workspace.tree(), &record)?;
    import_pack(&origin, &workspace, snapshot.pack(&record)?).context("its objects were refused")?;

    import_start(&origin, &workspace, workload, &mut record)?;

    let earlier = [&record.snapshot_commit, &record.merged_commit];
    let merged = earlier.into_iter().flatten().find(|commit| origin.is_ancestor(commit, "HEAD")).cloned();
    record.merged_commit = merged;

    let head = snapshot.head.clone().or(record.base.clone());
    let parents = choose_parents(&origin, head.as_ref(), record.merged_commit.as_ref());
    let message = format!("Uncommitted changes of {}\n\nWorkload: {}\n", workload.name, workload.pod_uid);
    let commit = commit_files(&origin, &snapshot.tree, &parents, record.snapshot_commit.as_ref(), &message)?;

    let commits = name_commits(workload, &commit, record.start_commit.as_ref(), &snapshot);
    check_complete(&origin, &commits)?;

    let has_uncommitted = !origin.has_tree(head.as_ref(), &snapshot.tree)?;
    let notes = check_new_files(&origin, &snapshot.tree)?;

    let mut refs = Vec::new();
    for (name, commit) in commits {
        refs.push(update_ref(&origin, name, &commit, &record)?);
    }

    record.saved_commits = snapshot.commits().cloned().collect();
    record.saved_tree = Some(snapshot.tree);
    record.snapshot_commit = Some(commit).filter(|commit| Some(commit) != head.as_ref());
    workspace.save(&record)?;

    let start = record.start_commit.map(|_| start_ref(workload));
    Ok(Fetched { repository: origin.root, refs, has_uncommitted, omitted: snapshot.omitted, start, notes })
}

fn import_pack(origin: &Origin, workspace: &Workspace, mut pack: File) -> anyhow::Result<()> {
    let footprint = Footprint { bytes: pack.metadata()?.len(), inodes: 0 };
    if footprint.bytes > MAX_UNCHECKED_BYTES {
        footprint.check(workspace.dir())?;
        footprint.check(&origin.root)?;
    }

    // Git leaves a refused pack where it was writing it.
    let quarantine = tempfile::tempdir_in(workspace.dir())?;
    let mut check = origin.command();
    check.args(["index-pack", "--stdin", "--fsck-objects"]).arg(quarantine.path().join("new.pack"));
    git::output(&mut check, pack.try_clone()?)?;
    drop(quarantine);

    pack.rewind()?;
    git::output(origin.command().args(["index-pack", "--stdin"]), pack).map(drop)
}

/// Commits the uncommitted changes that the copy had.
fn import_start(
    origin: &Origin,
    workspace: &Workspace,
    workload: &Workload,
    record: &mut Record,
) -> anyhow::Result<()> {
    let Some(tree) = &record.start_tree else { return Ok(()) };
    import_pack(origin, workspace, File::open(workspace.start_pack())?)?;

    let message = format!("Uncommitted changes before {}\n", workload.name);
    let commit = commit_files(origin, tree, record.base.as_slice(), record.start_commit.as_ref(), &message)?;
    record.start_commit = Some(commit);
    Ok(())
}

/// The guest does not know the commit of an earlier fetch. If the user has `merged` it, the next one must descend from
/// it, or the same changes would conflict with themselves.
fn choose_parents(origin: &Origin, head: Option<&ObjectId>, merged: Option<&ObjectId>) -> Vec<ObjectId> {
    match (head, merged) {
        (Some(head), Some(merged)) if origin.is_ancestor(head, merged.as_str()) => vec![merged.clone()],
        _ => head.into_iter().chain(merged).cloned().collect(),
    }
}

/// Returns a commit that has `tree`: the only parent, the commit of the `previous` fetch, or a new child of `parents`.
fn commit_files(
    origin: &Origin,
    tree: &ObjectId,
    parents: &[ObjectId],
    previous: Option<&ObjectId>,
    message: &str,
) -> anyhow::Result<ObjectId> {
    if let [parent] = parents
        && origin.has_tree(Some(parent), tree)?
    {
        return Ok(parent.clone());
    }

    if let Some(previous) = previous
        && origin.has_tree(Some(previous), tree)?
        && origin.pipe(&["rev-parse", &format!("{previous}^@")], b"")? == git::lines(parents)
    {
        return Ok(previous.clone());
    }

    let mut command = origin.command();
    command.args(["commit-tree", "--no-gpg-sign", tree.as_str()]);
    for parent in parents {
        command.args(["-p", parent.as_str()]);
    }

    let output = git::output(&mut command, git::input_file(message.as_bytes())?)?;
    ObjectId::parse(String::from_utf8_lossy(&output).trim_end())
}

/// Warns about the new files of `tree` that a merge would handle badly. It overwrites an ignored file without asking.
fn check_new_files(origin: &Origin, tree: &ObjectId) -> anyhow::Result<Notes> {
    let listing = origin.pipe(&["ls-tree", "-r", "-z", "--name-only", tree.as_str()], b"")?;
    let mut paths = BTreeSet::from_iter(git::split_paths(&listing));
    for entry in origin.read_index()? {
        paths.remove(&entry.path);
    }

    let filtered = origin.filtered(paths.iter())?;
    for path in origin.untracked()? {
        paths.remove(&path);
    }
    paths.retain(|path| !origin.root.join(path).symlink_metadata().is_err_and(|it| it.kind() == ErrorKind::NotFound));

    let warnings = [
        super::warning("a merge or checkout would replace your ignored files", &paths),
        super::warning("new files have not passed through your filter, such as Git LFS or git-crypt", &filtered),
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
    snapshot: &Snapshot<'_>,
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
fn check_complete(origin: &Origin, commits: &BTreeMap<String, ObjectId>) -> anyhow::Result<()> {
    let mut args = vec!["rev-list", "--quiet", "--objects", "--stdin", "--not", "--all"];
    if origin.is_partial() {
        args.push("--exclude-promisor-objects");
    }

    let revisions = git::lines(commits.values().map(|commit| format!("{commit}^{{commit}}")));
    origin.pipe(&args, &revisions).context("its history is incomplete in this repository")?;
    Ok(())
}

fn update_ref(origin: &Origin, name: String, commit: &ObjectId, record: &Record) -> anyhow::Result<FetchedRef> {
    let mut previous = None;
    let updates = match origin.find(&format!("refs/{name}"))? {
        None => format!("create refs/{name} {commit}\n"),
        Some(old) if is_superseded(origin, &old, commit, record)? => format!("update refs/{name} {commit} {old}\n"),
        Some(old) => {
            let backup = previous.insert(format!("{name}+was+{}", old.short()));
            format!("update refs/{backup} {old}\nupdate refs/{name} {commit} {old}\n")
        }
    };

    origin.pipe(&["update-ref", "--no-deref", "--create-reflog", "-m", "nova fetch", "--stdin"], updates.as_bytes())?;
    Ok(FetchedRef { name, commit: commit.to_string(), previous })
}

/// Returns whether `new` continues `old`. This workload's earlier uncommitted changes stay only in the reflog.
fn is_superseded(origin: &Origin, old: &ObjectId, new: &ObjectId, record: &Record) -> anyhow::Result<bool> {
    let dropped = origin.run(&["rev-list", "--max-count=2", old.as_str(), &format!("^{new}"), "--"])?;
    Ok(dropped.is_empty() || record.snapshot_commit.as_ref().is_some_and(|own| own.as_str() == dropped))
}
