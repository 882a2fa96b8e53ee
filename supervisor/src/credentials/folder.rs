//! A folder with one file per credential; the file's name is the credential's. All workloads get the same values.
//!
//! Links are followed, so a folder that Kubernetes mounts works as it is: its `..data` and whatever else starts with a dot is
//! not looked at. Each file is opened once and judged by its descriptor.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwap;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use nova_daemon::file_watch::{Fingerprint, Versions, fingerprint, versions_in};
use nova_daemon::part::Part;
use nova_model::{Workload, is_plain_name};

use super::value::{Value, ValueError};
use super::{Absent, Credential, Source};
use crate::endpoint::table::EndpointTable;
use crate::identity::{IdentitySource, read_secret};

/// Most credentials of a node.
const MAX_FILES: usize = 1_000;

/// Why the folder cannot be looked at.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// It cannot be read.
    #[error("the folder {} cannot be read; create it, or correct [credentials] dir", path.display())]
    Folder {
        /// The folder.
        path: PathBuf,
        /// What the kernel says.
        #[source]
        source: io::Error,
    },
    /// Too many files.
    #[error("the folder {} has more than {MAX_FILES} files", .0.display())]
    TooMany(PathBuf),
}

pub(super) struct Folder {
    dir: PathBuf,
    held: ArcSwap<BTreeMap<String, Held>>,
}

#[derive(Clone)]
struct Held {
    /// Fingerprint of the file when it was read.
    mark: Fingerprint,
    credential: Arc<Credential>,
}

impl Folder {
    /// Reads all files once.
    pub(super) fn open(dir: PathBuf) -> Result<Self, SourceError> {
        let folder = Self { dir, held: ArcSwap::default() };
        let listed = folder.list()?;
        // Values that cannot be used are reported when the files are followed.
        let _problems = folder.reread(&listed);
        Ok(folder)
    }

    /// The files in the folder, by name.
    fn list(&self) -> Result<BTreeMap<String, Fingerprint>, SourceError> {
        let failed = |source| SourceError::Folder { path: self.dir.clone(), source };
        let mut found = BTreeMap::new();
        for entry in std::fs::read_dir(&self.dir).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            // No rule can write such a name, so the file is no credential.
            let Some(name) = name.to_str().filter(|name| is_plain_name(name)) else { continue };
            found.extend(fingerprint(&self.dir.join(name)).map(|mark| (name.to_owned(), mark)));
            if found.len() > MAX_FILES {
                return Err(SourceError::TooMany(self.dir.clone()));
            }
        }
        Ok(found)
    }

    /// Reads new and changed files, and returns the problems. If a file cannot be used, its old value stays in force.
    fn reread(&self, now: &BTreeMap<String, Fingerprint>) -> Vec<String> {
        let (old, mut next, mut problems) = (self.held.load_full(), BTreeMap::new(), Vec::new());
        for (name, mark) in now {
            let known = old.get(name);
            if let Some(known) = known.filter(|known| known.mark == *mark) {
                next.insert(name.clone(), known.clone());
                continue;
            }
            match (self.read(name), known) {
                // When the whole folder is swapped, the fingerprint changes even if the value is the same.
                (Ok(value), known) => {
                    let credential = Credential::new(name, value, known.map(|known| &*known.credential));
                    next.insert(name.clone(), Held { mark: *mark, credential: Arc::new(credential) });
                }
                (Err(error), known) => {
                    let stays = if known.is_some() { "the old value stays in force" } else { "it cannot be used" };
                    problems.push(format!("credential {name}: {stays}: {error}"));
                    next.extend(known.map(|known| (name.clone(), known.clone())));
                }
            }
        }
        self.held.store(Arc::new(next));
        problems
    }

    /// Reads one value. Errors quote nothing of it.
    fn read(&self, name: &str) -> Result<Value, ValueError> {
        Value::parse(&read_secret(&self.dir.join(name))?)
    }
}

impl Source for Folder {
    fn get(&self, _workload: &Workload, name: &str) -> Result<Arc<Credential>, Absent> {
        self.held.load().get(name).map(|held| Arc::clone(&held.credential)).ok_or(Absent::Missing)
    }

    fn answered<'a>(&'a self, _workload: &'a Workload, _names: &'a BTreeSet<String>) -> BoxFuture<'a, ()> {
        ready(()).boxed()
    }

    fn held(&self) -> Vec<Arc<Credential>> {
        self.held.load().values().map(|held| Arc::clone(&held.credential)).collect()
    }

    fn follow(self: Arc<Self>, _: Arc<EndpointTable>, _: Arc<dyn IdentitySource>) -> BoxFuture<'static, ()> {
        ready(()).boxed()
    }
}

impl Part for Folder {
    fn name(&self) -> String {
        "files of credentials".to_owned()
    }

    fn files(&self) -> Versions {
        versions_in(&self.dir)
    }

    fn reload(&self) -> Result<(), String> {
        let listed = self.list().map_err(|error| format!("{error}; the credentials of before stay in force"))?;
        let problems = self.reread(&listed);
        if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
    }
}
