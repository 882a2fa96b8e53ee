//! The profiles of the node, kept from one pod to the next: each is verified when its file is new, and not for every start.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use nova_daemon::file_watch;
use nova_daemon::file_watch::FileVersions;
use nova_syscall_supervisor::{Config, ProfileStore};

/// What was read last.
#[derive(Default)]
pub(super) struct ProfileCache(Mutex<Option<(FileVersions, Arc<ProfileStore>)>>);

impl ProfileCache {
    /// The profiles as they are in force now, and the mistakes in their files. `path` is that of `config`.
    pub(super) fn get(&self, path: &Path, config: &Config) -> (Arc<ProfileStore>, Vec<String>) {
        // These are read once: the supervisor, which writes down the serials that it has seen, changes them with the folder.
        let versions = file_watch::versions([path.to_owned()].into_iter().chain(config.profiles.serials.clone()));
        // Held until all is read, so that pods that start together do not read the same.
        let mut cached = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let current = cached.take().filter(|(cached_versions, _)| *cached_versions == versions);
        let profiles = current.map_or_else(|| Arc::new(ProfileStore::new(&config.profiles, &config.node)), |(_, current)| current);
        let diagnostics = profiles.refresh();
        *cached = Some((versions, Arc::clone(&profiles)));
        (profiles, diagnostics)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "
[node]
id = \"node-1\"
[endpoints]
file = \"endpoints.yaml\"
[profiles]
dir = \"profiles\"
keys = \"keys.json\"
serials = \"serials.json\"
[guests]
root = \"guests\"
[audit]
file = \"syscalls.jsonl\"
[admin]
socket = \"syscalls.sock\"
";

    #[test]
    fn caches_profiles_until_serials_change() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("syscalls.toml");
        std::fs::write(&path, CONFIG).expect("written");
        let config = Config::load(&path).expect("valid");
        let cache = ProfileCache::default();
        let (first, diagnostics) = cache.get(&path, &config);
        assert!(!diagnostics.is_empty(), "there are no keys");
        assert!(Arc::ptr_eq(&first, &cache.get(&path, &config).0), "for the next pod");
        std::fs::write(dir.path().join("serials.json"), "{}").expect("written");
        assert!(!Arc::ptr_eq(&first, &cache.get(&path, &config).0), "others were seen");
    }
}
