//! What two instances of a node must know to share its calls: that there are two, where no node agent says so, and whether this one can
//! decide.

use std::path::{Component, Path, PathBuf, absolute};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use tokio::time::sleep;

use crate::audit::AuditSink;
use crate::control::ControlHandle;
use crate::net::pair::InstancePair;
use crate::policy::active::PolicyCell;

/// How often the audit log is looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long it must take no lines, or take them again, before callers and guests go to the other instance, or come back.
const DEBOUNCE_PERIOD: Duration = Duration::from_secs(3);

/// Tells `control` how many instances serve the endpoints of a file.
pub(super) async fn watch_instance_count(pair: InstancePair, file: PathBuf, control: ControlHandle) {
    let mut peer = pair.watch_peer_reader(&normalize_lexically(&file));
    while let Some(is_present) = peer.next().await {
        control.set_live_slots(1 + u32::from(is_present));
    }
}

/// The path from the root on, without `..`. No link is followed: one on the way may lead to another folder with each release, and two
/// instances that have begun before and after that read the same file all the same.
fn normalize_lexically(file: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for component in absolute(file).as_deref().unwrap_or(file).components() {
        if component == Component::ParentDir {
            normalized.pop();
        } else {
            normalized.push(component);
        }
    }
    normalized
}

/// Tells `policy` whether its decisions can be written down.
pub(super) async fn watch_audit_log(audit: Arc<AuditSink>, policy: Arc<PolicyCell>) {
    let mut writable = Debounce { value: audit.is_writable(), differs_since: None };
    loop {
        policy.set_audit_writable(writable.update(audit.is_writable(), Instant::now()));
        sleep(POLL_INTERVAL).await;
    }
}

/// What is told of something that may change for a moment.
struct Debounce {
    value: bool,
    /// Since when it is otherwise.
    differs_since: Option<Instant>,
}

impl Debounce {
    fn update(&mut self, input: bool, now: Instant) -> bool {
        if input == self.value {
            self.differs_since = None;
        } else if now.saturating_duration_since(*self.differs_since.get_or_insert(now)) >= DEBOUNCE_PERIOD {
            *self = Self { value: input, differs_since: None };
        }
        self.value
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn normalizes_path_without_resolving_symlinks() {
        let dir = tempfile::tempdir().expect("a folder");
        let current = dir.path().join("current");
        symlink(".", &current).expect("a link");
        for path in ["endpoints.yaml", "./endpoints.yaml", "b/../endpoints.yaml"] {
            assert_eq!(normalize_lexically(&current.join(path)), current.join("endpoints.yaml"));
        }
        assert_eq!(normalize_lexically(Path::new("a/../b")), absolute("b").expect("a folder"));
    }

    #[test]
    fn debounce_ignores_brief_changes() {
        let (mut writable, start) = (Debounce { value: true, differs_since: None }, Instant::now());
        let mut sample = |input, ticks: std::ops::Range<u32>| -> Vec<bool> {
            ticks.map(|tick| writable.update(input, start + POLL_INTERVAL * tick)).collect()
        };
        assert_eq!(sample(false, 0..12), [true; 12], "not yet for as long as it must last");
        assert_eq!(sample(true, 12..13), [true]);
        assert_eq!(sample(false, 13..26), [[true; 12].as_slice(), &[false]].concat(), "it begins anew");
        assert_eq!(sample(true, 26..38), [false; 12]);
        assert_eq!(sample(true, 38..39), [true]);
    }
}
