//! `nova run --repo` and `nova fetch`.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, ensure};
use indicatif::{ProgressBar, ProgressFinish};
use nova_local::home::Home;
use nova_local::shares::SharedPaths;
use nova_local::{records, secret};
use nova_local_api::{Workload, WorkloadSpec};
use nova_local_repo::{Fetched, FetchedRef, Origin, Workspace};
use nova_model::spec::MountSpec;

use crate::{node, output};

const DEFAULT_TARGET: &str = "/work";
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The value of `--repo`.
#[derive(Clone)]
pub(crate) struct RepoArg {
    path: PathBuf,
    target: String,
}

#[derive(clap::Args)]
pub(crate) struct FetchArgs {
    /// The workload
    name: String,
    /// The repository to fetch into [default: the one that was copied]
    #[arg(long, value_name = "PATH")]
    repo: Option<PathBuf>,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
}

impl RepoArg {
    /// Finds the repository, and adds the mount and the working directory of its copy.
    pub(crate) fn configure(&self, workload: &mut WorkloadSpec, shared: &SharedPaths) -> anyhow::Result<Origin> {
        let origin = Origin::find(&self.path, shared).context("invalid --repo")?;
        let target = Path::new(&self.target);

        let guest = &mut workload.guest;
        let is_free = guest.mounts.iter().all(|mount| Path::new(&mount.target) != target);
        ensure!(is_free, "another mount has the target {}: use --repo PATH:TARGET", self.target);
        guest.mounts.push(MountSpec { workspace: true, target: self.target.clone(), ..MountSpec::default() });

        let workdir: PathBuf = target.iter().chain(&origin.prefix).collect();
        guest.workdir.get_or_insert_with(|| workdir.display().to_string());
        Ok(origin)
    }
}

/// Copies the repository for a workload that has just been created.
pub(crate) fn copy(home: &Home, origin: &Origin, workload: &Workload) -> anyhow::Result<()> {
    let root = origin.root.display();
    if !origin.prefix.as_os_str().is_empty() {
        output::note(&format!("nova: copying the whole repository, {root}"));
    }

    let workspace = Workspace::new(home, workload);
    let notes =
        with_spinner("Copying the repository", || nova_local_repo::copy(origin, &workspace, &workload.guest.mounts));
    node::print_notes(notes.with_context(|| format!("failed to copy {root}"))?);

    for file in records::list(home)?.iter().flat_map(|workload| secret::files(workload)) {
        let is_copied = file.strip_prefix(&origin.root).is_ok_and(|path| workspace.contains(path));
        ensure!(!is_copied, "--repo would copy the secret in {}: move it out, or have Git ignore it", file.display());
    }
    Ok(())
}

/// Tells the user how to get the work of a foreground run, unless the workload is gone.
pub(crate) fn remind(home: &Home, workload: &Workload) {
    let name = &workload.name;
    match records::find(home, &workload.pod_uid) {
        Ok(_) if workload.auto_remove => output::note(&format!("nova: {}", describe_kept(name))),
        Ok(_) => output::note(&format!("nova: to review its work, run `nova fetch {name}`")),
        Err(_) => {}
    }
}

pub(crate) fn describe_kept(name: &str) -> String {
    format!(
        "{name} was kept despite --rm, because it had unfetched work; after `nova fetch {name}`, run `nova rm {name}`"
    )
}

pub(crate) fn fetch(home: &Home, args: &FetchArgs) -> anyhow::Result<()> {
    let workload = records::find(home, &args.name)?;
    let fetched = with_spinner("Fetching", || nova_local_repo::fetch(home, &workload, args.repo.as_deref()));
    let fetched = fetched.with_context(|| format!("failed to fetch {}", workload.name))?;

    node::print_notes(fetched.notes.clone());
    for part in &fetched.omitted {
        output::note(&format!("nova: warning: left out {part}; use `nova cp` for that"));
    }
    if args.json { output::print_json(&fetched) } else { print_refs(&fetched, &workload) }
}

fn print_refs(fetched: &Fetched, workload: &Workload) -> anyhow::Result<()> {
    output::say(&format!("Fetched into {}:", fetched.repository.display()))?;

    for (index, FetchedRef { name, commit, previous }) in fetched.refs.iter().enumerate() {
        let remark = if index == 0 && fetched.has_uncommitted { " (with uncommitted changes)" } else { "" };
        output::say(&format!("  {commit:.12} {name}{remark}"))?;

        if let Some(previous) = previous {
            output::say(&format!("    its earlier work is now {previous}"))?;
        }
    }

    if fetched.start.is_some() {
        output::say("It started from your uncommitted changes. These commands cover only its own.")?;
    }

    let work = format!("nova/{}", workload.name);
    let git = git_command(&fetched.repository)?;
    let commands = match &fetched.patch_base {
        // Unlike `HEAD...`, this fails if there are several merge bases by the time that it runs.
        None => format!("{git} diff --merge-base HEAD {work}\n  {git} merge {work}"),
        // Settings such as `diff.noprefix` do not affect `diff-tree`.
        Some(base) => format!("{git} diff {base} {work}\n  {git} diff-tree --binary {base} {work} | {git} apply"),
    };
    output::print(&format!("To review it, and then take it:\n  {commands}\n"))
}

/// Returns the words that run Git in the directory `root`. Below it, `git apply` silently skips the other files.
fn git_command(root: &Path) -> anyhow::Result<String> {
    if std::env::current_dir().is_ok_and(|dir| dir == root) {
        return Ok("git".to_owned());
    }
    Ok(format!("git -C {}", shlex::try_quote(&root.to_string_lossy())?))
}

fn with_spinner<T>(message: &'static str, task: impl FnOnce() -> T) -> T {
    let spinner = ProgressBar::new_spinner().with_message(message).with_finish(ProgressFinish::AndClear);
    spinner.enable_steady_tick(TICK_INTERVAL);
    task()
}

impl FromStr for RepoArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (path, target) = text.rsplit_once(':').unwrap_or((text, DEFAULT_TARGET));
        if path.is_empty() || !target.starts_with('/') || target.starts_with("//") {
            return Err("expected a local directory, optionally followed by a colon and an absolute path");
        }

        Ok(Self { path: path.into(), target: target.to_owned() })
    }
}
