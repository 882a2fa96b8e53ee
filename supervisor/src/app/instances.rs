//! What two instances of a node must know to share its calls: that there are two, where no node agent says so, and whether this one can
//! decide.

use std::path::{Component, Path, PathBuf, absolute};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use tokio::time::sleep;

use crate::audit::AuditSink;
use crate::control::Control;
use crate::net::pair::Pair;
use crate::policy::active::PolicyCell;

/// How often the audit log is looked at.
const LOOK: Duration = Duration::from_millis(250);
/// How long it must take no lines, or take them again, before callers and guests go to the other instance, or come back.
const LASTING: Duration = Duration::from_secs(3);

/// Tells `control` how many instances serve the endpoints of a file.
pub(super) async fn count(pair: Pair, file: PathBuf, control: Control) {
    let mut other = pair.follow_reader(&as_written(&file));
    while let Some(is_there) = other.next().await {
        control.share_with(1 + u32::from(is_there));
    }
}

/// The path from the root on, without `..`. No link is followed: one on the way may lead to another folder with each release, and two
/// instances that have begun before and after that read the same file all the same.
fn as_written(file: &Path) -> PathBuf {
    let mut written = PathBuf::new();
    for part in absolute(file).as_deref().unwrap_or(file).components() {
        if part == Component::ParentDir {
            written.pop();
        } else {
            written.push(part);
        }
    }
    written
}

/// Tells `policy` whether its decisions can be written down.
pub(super) async fn follow_log(audit: Arc<AuditSink>, policy: Arc<PolicyCell>) {
    let mut log = Steady { told: audit.is_writable(), differs: None };
    loop {
        policy.note_log(log.look(audit.is_writable(), Instant::now()));
        sleep(LOOK).await;
    }
}

/// What is told of something that may change for a moment.
struct Steady {
    told: bool,
    /// Since when it is otherwise.
    differs: Option<Instant>,
}

impl Steady {
    fn look(&mut self, is: bool, now: Instant) -> bool {
        if is == self.told {
            self.differs = None;
        } else if now.saturating_duration_since(*self.differs.get_or_insert(now)) >= LASTING {
            *self = Self { told: is, differs: None };
        }
        self.told
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_file_of_endpoints_is_the_same_wherever_a_link_on_the_way_to_it_leads() {
        let dir = tempfile::tempdir().expect("a folder");
        let current = dir.path().join("current");
        symlink(".", &current).expect("a link");
        for path in ["endpoints.yaml", "./endpoints.yaml", "b/../endpoints.yaml"] {
            assert_eq!(as_written(&current.join(path)), current.join("endpoints.yaml"));
        }
        assert_eq!(as_written(Path::new("a/../b")), absolute("b").expect("a folder"));
    }

    #[test]
    fn a_log_that_fails_or_works_for_a_moment_moves_nobody() {
        let (mut log, start) = (Steady { told: true, differs: None }, Instant::now());
        let mut told = |is, looks: std::ops::Range<u32>| -> Vec<bool> {
            looks.map(|look| log.look(is, start + LOOK * look)).collect()
        };
        assert_eq!(told(false, 0..12), [true; 12], "not yet for as long as it must last");
        assert_eq!(told(true, 12..13), [true]);
        assert_eq!(told(false, 13..26), [[true; 12].as_slice(), &[false]].concat(), "it begins anew");
        assert_eq!(told(true, 26..38), [false; 12]);
        assert_eq!(told(true, 38..39), [true]);
    }
}
