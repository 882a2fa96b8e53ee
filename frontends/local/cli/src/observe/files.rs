//! Finds the audit logs of a platform's node, or those that were collected from several nodes. It creates nothing.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, bail, ensure};
use nova_daemon::audit::{LogReader, NODE_LOG_DIRS, ReadLogError, rotations};
use nova_local::admin;
use nova_local::home::Home;

use super::event::Event;
use crate::output::{self, escape};

/// Levels of directories that are searched, enough for copies of each node's `/var/lib/nova-dedicated`.
const MAX_DEPTH: usize = 8;
const PERMISSION_REMEDY: &str = "run this as root, or as a member of the group nova-audit";

/// Selects log files instead of the local node.
#[derive(Default, clap::Args)]
pub(crate) struct LogArgs {
    /// Read this audit log, or all *.jsonl files below this directory (repeatable)
    ///
    /// The default is the node of `nova run` if it has a log, and otherwise /var/log/nova.
    #[arg(long, value_name = "PATH")]
    log: Vec<PathBuf>,
}

/// Audit logs that are read without a node.
pub(crate) struct LogFiles {
    /// The files and directories to search.
    roots: Vec<PathBuf>,
    /// The current file of each log.
    paths: BTreeSet<PathBuf>,
    /// Whether the user named them, so that they may be copies which no longer grow.
    pub(super) is_named: bool,
}

/// The logs that a command can read.
enum Available {
    Local,
    Files(LogFiles),
    /// The local node has a log, and so has a platform's node on the same host.
    Both(LogFiles),
}

/// The result of searching for logs.
#[derive(Default)]
struct Search {
    files: BTreeSet<PathBuf>,
    unreadable: Vec<(PathBuf, io::Error)>,
}

impl LogArgs {
    pub(super) fn is_set(&self) -> bool {
        !self.log.is_empty()
    }

    /// Returns the files to read, or `None` for the local node. Fails if there is neither.
    pub(crate) fn select(&self) -> anyhow::Result<Option<LogFiles>> {
        Ok(match self.available()? {
            Available::Local => None,
            Available::Files(files) => Some(files),
            Available::Both(_) => {
                output::note(&format!(
                    "nova: showing the local node; for the other one, add --log {}",
                    NODE_LOG_DIRS[0]
                ));
                None
            }
        })
    }

    /// Like [`Self::select`], but of two nodes on this host, chooses the one that has the decision `id`.
    pub(super) fn select_for(&self, id: &str) -> anyhow::Result<Option<LogFiles>> {
        Ok(match self.available()? {
            Available::Local => None,
            Available::Files(files) => Some(files),
            Available::Both(files) => files.open().and_then(|logs| Event::find(&logs, id)).is_ok().then_some(files),
        })
    }

    fn available(&self) -> anyhow::Result<Available> {
        if self.is_set() {
            for path in &self.log {
                fs::metadata(path).with_context(|| format!("cannot read {}", path.display()))?;
            }
            return LogFiles::new(self.log.clone(), Search::new(&self.log), true).map(Available::Files);
        }

        let roots: Vec<PathBuf> = NODE_LOG_DIRS.iter().map(PathBuf::from).filter(|dir| dir.exists()).collect();
        let search = Search::new(&roots);

        // Opening a state directory that does not exist would create it.
        let has_home = Home::locate().is_ok_and(|home| home.join("node").exists());
        let has_local_log = has_home && admin::audit_logs(&Home::open()?).iter().any(|log| log.exists());

        match (has_local_log, search.files.is_empty()) {
            (true, true) => Ok(Available::Local),
            (true, false) => Ok(Available::Both(LogFiles { roots, paths: search.logs(), is_named: false })),
            (false, true) if has_home && search.unreadable.is_empty() => {
                output::note("nova: the local node has no audit log yet; for the logs of other nodes, add --log");
                Ok(Available::Local)
            }
            (false, _) => LogFiles::new(roots, search, false).map(Available::Files),
        }
    }
}

impl LogFiles {
    /// Fails if `search` has found no log, and warns about the directories that it could not read.
    fn new(roots: Vec<PathBuf>, search: Search, is_named: bool) -> anyhow::Result<Self> {
        for (dir, error) in &search.unreadable {
            let remedy = if error.kind() == io::ErrorKind::PermissionDenied { PERMISSION_REMEDY } else { "check it" };
            let message = escape(&format!("cannot read {}: {error}; {remedy}", dir.display()));
            ensure!(!search.files.is_empty(), message);
            output::note(&format!("nova: {message}"));
        }

        if search.files.is_empty() && is_named {
            let roots: Vec<_> = roots.iter().map(|root| root.display().to_string()).collect();
            bail!("found no audit log below {}: the name of a log must end in .jsonl", roots.join(", "));
        }
        if search.files.is_empty() {
            let home = Home::locate().map(|home| format!(" in {}", home.display())).unwrap_or_default();
            bail!(
                "found no audit log of `nova run`{home}, and none below {}: name a file or a directory with --log, or \
                 a Kubernetes namespace with --namespace",
                NODE_LOG_DIRS[0]
            );
        }

        Ok(Self { roots, paths: search.logs(), is_named })
    }

    pub(super) fn open(&self) -> anyhow::Result<Vec<LogReader>> {
        match self.paths.iter().cloned().map(LogReader::open).collect() {
            Err(ReadLogError::Open(path, error)) if error.kind() == io::ErrorKind::PermissionDenied => {
                bail!("cannot read {}: {error}; {PERMISSION_REMEDY}", escape(&path.display().to_string()))
            }
            logs => Ok(logs?),
        }
    }

    /// Adds the logs that have appeared since [`Self::open`]. A dedicated supervisor brings its own.
    pub(super) fn open_added(&self, logs: &mut Vec<LogReader>) {
        // During a rotation, the renamed file is briefly the only one.
        let current = Search::new(&self.roots).files.into_iter().filter(|path| is_current(path));
        let known: BTreeSet<PathBuf> = logs.iter().map(|log| log.path().to_owned()).collect();
        logs.extend(current.filter(|path| !known.contains(path)).map(LogReader::from_start));
    }

    /// Says how many logs are read.
    pub(super) fn describe(&self) -> String {
        match Vec::from_iter(&self.paths)[..] {
            [only] => escape(&only.display().to_string()),
            ref all => format!("{} audit logs", all.len()),
        }
    }
}

impl Search {
    fn new(roots: &[PathBuf]) -> Self {
        let mut search = Self::default();
        for root in roots {
            if root.is_dir() {
                search.add_directory(root, MAX_DEPTH);
            } else {
                search.files.insert(root.clone());
            }
        }
        search
    }

    /// Symbolic links are not followed, because the daemons that own these directories are less trusted than the reader.
    fn add_directory(&mut self, dir: &Path, depth: usize) {
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(error) => return self.unreadable.push((dir.to_owned(), error)),
        };

        let mut has_log = false;
        let mut children = Vec::new();
        for entry in entries.flatten() {
            let Ok(kind) = entry.file_type() else { continue };
            if kind.is_dir() {
                children.push(entry.path());
            } else if kind.is_file() && entry.file_name().to_string_lossy().contains(".jsonl") {
                has_log = true;
                self.files.insert(entry.path());
            }
        }

        let known_unreadable = self.unreadable.len();
        for child in children.iter().filter(|_| depth > 1) {
            self.add_directory(child, depth - 1);
        }

        // A supervisor keeps its private state beside its log.
        if has_log {
            self.unreadable.truncate(known_unreadable);
        }
    }

    /// Returns the files that are not rotated parts of another, whose reader includes them.
    fn logs(&self) -> BTreeSet<PathBuf> {
        let mut logs = BTreeSet::new();
        let mut seen = BTreeSet::new();

        // A log's name is a prefix of those of its rotated files, so it comes first.
        for path in &self.files {
            if seen.insert(real_path(path)) {
                seen.extend(rotations(path).iter().map(|rotated| real_path(rotated)));
                logs.insert(path.clone());
            }
        }
        logs
    }
}

fn is_current(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "jsonl")
}

fn real_path(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}
