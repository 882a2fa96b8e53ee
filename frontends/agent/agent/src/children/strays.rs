//! Cleanup of marked processes that no record refers to.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;

use super::process::{ProcessMarkers, parse_marker};
use super::{ManagedProcess, ProcessRecord};

/// Grace period for a stray process, which may be a supervisor with open connections.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

impl ProcessMarkers {
    /// Stops all marked processes that are not in `known`. These exist when a previous agent's record was corrupted or
    /// never written.
    pub(crate) async fn stop_strays(&self, known: &[ProcessRecord]) {
        let Ok(entries) = fs::read_dir(&self.0) else { return };

        let mut strays = Vec::new();
        for entry in entries.flatten() {
            let marker = entry.path();
            let process = parse_marker(&marker).filter(ProcessRecord::is_running);
            let is_known = process.as_ref().is_some_and(|process| known.iter().any(|known| is_same(known, process)));
            if !is_known {
                strays.push(stop_stray(process, marker));
            }
        }

        join_all(strays).await;
    }
}

async fn stop_stray(process: Option<ProcessRecord>, marker: PathBuf) {
    if let Some(process) = process
        && let Some(mut managed) = ManagedProcess::adopt(&process, GRACE_PERIOD)
    {
        tracing::warn!(pid = managed.pid(), "stopping stray {} process that has no readable record", managed.name());
        managed.stop().await;
    }
    let _ = fs::remove_file(marker);
}

fn is_same(a: &ProcessRecord, b: &ProcessRecord) -> bool {
    a.pid == b.pid && a.started == b.started
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command, Stdio};

    use super::*;

    #[tokio::test]
    async fn stops_only_unrecorded_processes() {
        let dir = tempfile::tempdir().unwrap();
        let markers = ProcessMarkers::new(dir.path());
        let start = || {
            let child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
            let process = ProcessRecord::from_pid("vhost-device", child.id(), PathBuf::from("its.log")).unwrap();
            let marker = markers.create(&process);
            (child, process, marker)
        };

        let has_exited = |child: &mut Child| child.try_wait().unwrap().is_some();
        let (mut recorded, process, recorded_marker) = start();
        let (mut stray, _, stray_marker) = start();
        markers.stop_strays(std::slice::from_ref(&process)).await;
        assert!(has_exited(&mut stray) && !has_exited(&mut recorded));
        assert!(recorded_marker.exists() && !stray_marker.exists());

        recorded.kill().unwrap();
        recorded.wait().unwrap();
        markers.stop_strays(&[process]).await;
        assert!(!recorded_marker.exists(), "stale marker must be removed");
    }
}
