//! Caches the node's syscall profiles, so that each is verified when its file changes and not on every pod start.

use std::path::Path;
use std::sync::{Arc, Mutex};

use nova_daemon::file_watch::{self, FileVersions};
use nova_profile::store::ProfileStore;
use nova_syscall_config::Config;

use crate::lock;

/// The loaded profiles, keyed by the versions of the configuration and serials files.
#[derive(Default)]
pub(super) struct ProfileCache(Mutex<Option<(FileVersions, Arc<ProfileStore>)>>);

impl ProfileCache {
    /// Returns the active profiles and any errors in their files. `path` is the file that `config` was loaded from.
    pub(super) fn get(&self, path: &Path, config: &Config) -> (Arc<ProfileStore>, Vec<String>) {
        // `Profiles` reads these files only once, so rebuild it when they change. The supervisor updates the serials
        // file whenever it sees new profiles.
        let versions = file_watch::versions([path.to_owned()].into_iter().chain(config.profiles.serials.clone()));

        // Hold the lock while loading, so that concurrent pod starts do not repeat the work.
        let mut cached = lock(&self.0);
        let profiles = match cached.take() {
            Some((cached_versions, profiles)) if cached_versions == versions => profiles,
            _ => Arc::new(ProfileStore::new(&config.profiles, &config.node)),
        };

        let diagnostics = profiles.refresh().iter().map(ToString::to_string).collect();
        *cached = Some((versions, Arc::clone(&profiles)));
        (profiles, diagnostics)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_profiles_until_serials_change() {
        let (dir, path) = super::super::tests::setup("");
        std::fs::remove_file(dir.path().join("keys.json")).unwrap();
        std::fs::remove_dir(dir.path().join("profiles")).unwrap();
        let config = Config::load(&path).unwrap();
        let cache = ProfileCache::default();
        let (first, diagnostics) = cache.get(&path, &config);
        assert!(!diagnostics.is_empty(), "there are no keys");
        assert!(Arc::ptr_eq(&first, &cache.get(&path, &config).0), "the cached profiles are reused");

        std::fs::write(dir.path().join("serials.json"), "{}").unwrap();
        assert!(!Arc::ptr_eq(&first, &cache.get(&path, &config).0), "a serials change invalidates the cache");
    }
}
