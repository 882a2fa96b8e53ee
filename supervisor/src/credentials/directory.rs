//! Credential source backed by a directory with one file per credential: `<tenant>/<name>`, or else `<name>`, which
//! belongs to the tenant that the policy declares it for.
//!
//! Symlinks are followed, so a Kubernetes volume mount works as is. `..data` and other names starting with a dot are
//! ignored. Each file is opened once and validated through its descriptor.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arc_swap::ArcSwap;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready};
use nova_daemon::component::Component;
use nova_daemon::error_chain::{BoxError, MultiError};
use nova_daemon::file_watch::{FileVersions, Fingerprint, fingerprint};
use nova_identity::{IdentitySource, read_secret, versions_with_tenants};
use nova_model::{Workload, is_plain_name};
use tokio::sync::Notify;

use super::value::{CredentialValue, InvalidCredentialError};
use super::{Credential, CredentialSource, UnavailableReason};
use crate::endpoint::table::EndpointTable;
use crate::policy::active::PolicyCell;

const MAX_FILES: usize = 1_000;

/// An error from listing the credentials directory.
#[derive(Debug, thiserror::Error)]
pub enum CredentialDirError {
    #[error("failed to read directory {}; create it or correct [credentials] dir", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("directory {} has more than {MAX_FILES} files", .0.display())]
    TooManyFiles(PathBuf),
}

#[derive(Debug, thiserror::Error)]
enum CredentialReloadError {
    #[error("{0}; keeping the previous credentials")]
    List(CredentialDirError),
    #[error("credential {0}: keeping the previous value: {1}")]
    InvalidUpdate(String, InvalidCredentialError),
    #[error("credential {0}: unusable: {1}")]
    Unusable(String, InvalidCredentialError),
}

pub(super) struct DirectorySource {
    dir: PathBuf,
    entries: ArcSwap<BTreeMap<String, CachedFile>>,
    certificate_removed: Notify,
}

#[derive(Clone)]
struct CachedFile {
    /// Fingerprint of the file when it was read.
    file_version: Fingerprint,
    credential: Arc<Credential>,
}

impl DirectorySource {
    pub(super) fn open(dir: PathBuf) -> Result<Self, CredentialDirError> {
        let this = Self { dir, entries: ArcSwap::default(), certificate_removed: Notify::new() };
        let listed = this.list()?;
        // Invalid files are reported later, by the file watcher's reload.
        let _errors = this.reread(&listed);
        Ok(this)
    }

    /// Returns the fingerprint of each credential file, by relative path.
    fn list(&self) -> Result<BTreeMap<String, Fingerprint>, CredentialDirError> {
        let mut files = BTreeMap::new();
        self.list_into("", &mut files).map(|()| files)
    }

    /// Lists the top directory if `prefix` is empty, and the directory `<tenant>/` otherwise.
    fn list_into(&self, prefix: &str, files: &mut BTreeMap<String, Fingerprint>) -> Result<(), CredentialDirError> {
        let read_error = |source| CredentialDirError::Read { path: self.dir.clone(), source };
        let entries = match std::fs::read_dir(self.dir.join(prefix)) {
            Ok(entries) => entries,
            // Treat it as empty, so that one tenant's directory cannot delay another tenant's rotation.
            Err(error) if !prefix.is_empty() => {
                tracing::warn!(%error, "failed to read credentials in {}", self.dir.join(prefix).display());
                return Ok(());
            }
            Err(error) => return Err(read_error(error)),
        };

        for entry in entries {
            let name = entry.map_err(read_error)?.file_name();
            // Rules cannot reference such a name, so the file is not a credential.
            let Some(name) = name.to_str().filter(|name| is_plain_name(name)) else { continue };
            let name = format!("{prefix}{name}");
            let path = self.dir.join(&name);

            if prefix.is_empty() && path.is_dir() {
                self.list_into(&format!("{name}/"), files)?;
            } else {
                files.extend(fingerprint(&path).map(|file_version| (name, file_version)));
            }

            if files.len() > MAX_FILES {
                return Err(CredentialDirError::TooManyFiles(self.dir.clone()));
            }
        }

        Ok(())
    }

    /// Reads new and changed files and returns any errors. An invalid file keeps its previous value.
    fn reread(&self, files: &BTreeMap<String, Fingerprint>) -> Vec<CredentialReloadError> {
        let old = self.entries.load_full();
        let mut next = BTreeMap::new();
        let mut errors = Vec::new();
        for (name, file_version) in files {
            let cached = old.get(name);
            if let Some(cached) = cached.filter(|cached| cached.file_version == *file_version) {
                next.insert(name.clone(), cached.clone());
                continue;
            }

            match (self.read(name), cached) {
                // Swapping the whole directory changes the fingerprint even if the value is the same.
                (Ok(value), cached) => {
                    let credential = from_file(name, value, cached.map(|cached| &*cached.credential));
                    next.insert(name.clone(), CachedFile { file_version: *file_version, credential });
                }
                (Err(error), Some(cached)) => {
                    errors.push(CredentialReloadError::InvalidUpdate(name.clone(), error));
                    next.insert(name.clone(), cached.clone());
                }
                (Err(error), None) => errors.push(CredentialReloadError::Unusable(name.clone(), error)),
            }
        }

        self.entries.store(Arc::new(next));

        // The last value need not be a certificate, since it may have replaced one that is still in use.
        for (_, file) in old.iter().filter(|(name, _)| !files.contains_key(*name)) {
            file.credential.is_removed.store(true, Ordering::Release);
            self.certificate_removed.notify_one();
        }

        errors
    }

    /// Reads those of `names` whose files the watcher has not reported yet.
    fn read_missing(&self, names: &[String]) {
        for name in names.iter().filter(|name| !self.entries.load().contains_key(*name)) {
            // Invalid files are reported later, by the file watcher's reload.
            let Some(file_version) = fingerprint(&self.dir.join(name)) else { continue };
            let Ok(value) = self.read(name) else { continue };

            let file = CachedFile { file_version, credential: from_file(name, value, None) };
            self.entries.rcu(|entries| {
                let mut entries = BTreeMap::clone(entries);
                entries.entry(name.clone()).or_insert_with(|| file.clone());
                entries
            });
        }
    }

    /// Reads one value. Errors never include file contents.
    fn read(&self, name: &str) -> Result<CredentialValue, InvalidCredentialError> {
        CredentialValue::parse(&read_secret(&self.dir.join(name))?)
    }
}

fn from_file(path: &str, value: CredentialValue, previous: Option<&Credential>) -> Arc<Credential> {
    Arc::new(Credential::new(path.split_once('/').map_or(path, |(_, name)| name), value, previous))
}

/// Returns the relative paths at which a workload's credential may be, in order of precedence.
fn paths(workload: &Workload, name: &str) -> [String; 2] {
    [format!("{}/{name}", workload.tenant), name.to_owned()]
}

impl CredentialSource for DirectorySource {
    fn get(&self, workload: &Workload, name: &str) -> Result<Arc<Credential>, UnavailableReason> {
        let entries = self.entries.load();
        let entry = paths(workload, name).iter().find_map(|path| entries.get(path));
        entry.map(|entry| Arc::clone(&entry.credential)).ok_or(UnavailableReason::Missing)
    }

    fn wait_for_fetch<'a>(&'a self, workload: &'a Workload, names: &'a BTreeSet<String>) -> BoxFuture<'a, ()> {
        for name in names {
            self.read_missing(&paths(workload, name));
        }

        ready(()).boxed()
    }

    fn missing_value_remedy(&self, workload: &Workload, name: &str) -> Option<String> {
        let [path, _] = paths(workload, name);
        Some(format!("write it to {}", self.dir.join(path).display()))
    }

    fn cached(&self) -> Vec<Arc<Credential>> {
        self.entries.load().values().map(|entry| Arc::clone(&entry.credential)).collect()
    }

    fn certificate_removed(&self) -> &Notify {
        &self.certificate_removed
    }

    fn run_refresh(
        self: Arc<Self>,
        _: Arc<EndpointTable>,
        _: Arc<PolicyCell>,
        _: Arc<dyn IdentitySource>,
    ) -> BoxFuture<'static, ()> {
        ready(()).boxed()
    }
}

impl Component for DirectorySource {
    fn name(&self) -> String {
        "credential files".to_owned()
    }

    fn watched_files(&self) -> FileVersions {
        versions_with_tenants(&self.dir)
    }

    fn reload(&self) -> Result<(), BoxError> {
        let listed = self.list().map_err(CredentialReloadError::List)?;
        Ok(MultiError::check(self.reread(&listed))?)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::endpoint::table::tests::endpoint;

    #[tokio::test]
    async fn reads_new_file_when_endpoint_arrives() {
        let dir = tempfile::tempdir().unwrap();
        let source = DirectorySource::open(dir.path().to_owned()).unwrap();
        fs::write(dir.path().join("key"), "a-value-of-some-length").unwrap();
        fs::set_permissions(dir.path().join("key"), fs::Permissions::from_mode(0o400)).unwrap();
        let workload = &endpoint("a", "10.0.0.1", 3).spec().workload;
        assert!(source.get(workload, "key").is_err());

        source.wait_for_fetch(workload, &BTreeSet::from(["key".to_owned()])).await;
        assert!(source.get(workload, "key").is_ok());
    }
}
