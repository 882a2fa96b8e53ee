//! The profiles of the node, kept from one pod to the next: each is verified when its file is new, and not for every start.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use nova_daemon::file_watch;
use nova_daemon::file_watch::Versions;
use nova_syscall_supervisor::{Config, Profiles};

/// What was read last.
#[derive(Default)]
pub(super) struct Approved(Mutex<Option<(Versions, Arc<Profiles>)>>);

impl Approved {
    /// The profiles as they are in force now, and the mistakes in their files. `path` is that of `config`.
    pub(super) fn now(&self, path: &Path, config: &Config) -> (Arc<Profiles>, Vec<String>) {
        // These are read once: the supervisor, which writes down the serials that it has seen, changes them with the folder.
        let settings = file_watch::versions([path.to_owned()].into_iter().chain(config.profiles.serials.clone()));
        // Held until all is read, so that pods that start together do not read the same.
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let same = kept.take().filter(|(of, _)| *of == settings);
        let profiles = same.map_or_else(|| Arc::new(Profiles::new(&config.profiles, &config.node)), |(_, same)| same);
        let mistakes = profiles.look();
        *kept = Some((settings, Arc::clone(&profiles)));
        (profiles, mistakes)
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
    fn profiles_are_kept_until_the_supervisor_has_seen_others() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("syscalls.toml");
        std::fs::write(&path, CONFIG).expect("written");
        let config = Config::load(&path).expect("valid");
        let approved = Approved::default();
        let (first, mistakes) = approved.now(&path, &config);
        assert!(!mistakes.is_empty(), "there are no keys");
        assert!(Arc::ptr_eq(&first, &approved.now(&path, &config).0), "for the next pod");
        std::fs::write(dir.path().join("serials.json"), "{}").expect("written");
        assert!(!Arc::ptr_eq(&first, &approved.now(&path, &config).0), "others were seen");
    }
}
