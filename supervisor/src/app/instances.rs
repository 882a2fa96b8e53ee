//! Inputs to load sharing between a node's two instances: whether a peer exists when no node agent reports it, which
//! instance has the address table, and whether this instance can record its decisions.

use std::path::{Component, Path, PathBuf, absolute};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use nova_daemon::file_watch;
use tokio::time::sleep;

use crate::audit::AuditSink;
use crate::control::ControlHandle;
use crate::endpoint::table::EndpointTable;
use crate::net::pair::InstancePair;
use crate::policy::active::PolicyCell;

/// Interval at which the audit log's health is polled after a failure.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the audit log must keep failing, or keep working, before traffic moves to the other instance or back.
const DEBOUNCE_PERIOD: Duration = Duration::from_secs(3);

/// Reports to `control` whether another instance has the same `source`, an endpoints file or a control socket.
pub(super) async fn watch_instance_count(pair: InstancePair, source: PathBuf, control: ControlHandle) {
    let mut peer = pair.watch_peer_reader(&normalize_lexically(&source));
    while let Some(is_present) = peer.next().await {
        control.endpoint_table().budget().set_has_peer(is_present);
    }
}

/// Leaves the traffic to the other instance while only that one has the address table of the agent at `socket`.
///
/// If neither has it, both serve, so that the size of the table never keeps a pod from starting.
pub(super) async fn defer_until_addresses(
    pair: InstancePair,
    socket: PathBuf,
    endpoints: Arc<EndpointTable>,
    policy: Arc<PolicyCell>,
) {
    let socket = normalize_lexically(&socket);
    let mut peer = pair.watch_peer_addresses(&socket).take_until(Box::pin(endpoints.addresses().until_known()));
    while let Some(peer_has_table) = peer.next().await {
        policy.set_lags_peer(peer_has_table);
    }

    drop(peer);
    policy.set_lags_peer(false);
    match pair.advertise_addresses(&socket).await {}
}

/// Makes `file` absolute and removes `..` components without resolving symlinks.
///
/// A symlink in the path may point to a new directory with each release, and instances started before and after a
/// release must still agree that they read the same file.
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

pub(super) async fn watch_audit_log(audit: Arc<AuditSink>, policy: Arc<PolicyCell>) {
    let mut writable = Debounce { value: audit.is_writable(), differs_since: None };
    loop {
        policy.set_audit_writable(writable.update(audit.is_writable(), Instant::now()));

        let is_steady = writable.value && writable.differs_since.is_none();
        sleep(if is_steady { file_watch::idle_delay() } else { POLL_INTERVAL }).await;
    }
}

/// A boolean that changes only after its input has differed for [`DEBOUNCE_PERIOD`].
struct Debounce {
    value: bool,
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
        let dir = tempfile::tempdir().unwrap();
        let current = dir.path().join("current");
        symlink(".", &current).unwrap();
        for path in ["endpoints.yaml", "./endpoints.yaml", "b/../endpoints.yaml"] {
            assert_eq!(normalize_lexically(&current.join(path)), current.join("endpoints.yaml"));
        }
        assert_eq!(normalize_lexically(Path::new("a/../b")), absolute("b").unwrap());
    }

    #[test]
    fn debounce_ignores_brief_changes() {
        let mut writable = Debounce { value: true, differs_since: None };
        let start = Instant::now();
        let mut sample = |input, ticks: std::ops::Range<u32>| -> Vec<bool> {
            ticks.map(|tick| writable.update(input, start + POLL_INTERVAL * tick)).collect()
        };
        assert_eq!(sample(false, 0..12), [true; 12], "the debounce period has not elapsed");
        assert_eq!(sample(true, 12..13), [true]);
        assert_eq!(sample(false, 13..26), [[true; 12].as_slice(), &[false]].concat(), "the debounce period restarts");
        assert_eq!(sample(true, 26..38), [false; 12]);
        assert_eq!(sample(true, 38..39), [true]);
    }
}
