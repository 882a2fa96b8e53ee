//! Processes that are marked and that nobody knows any more.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;

use super::{ProcessMarkers, parse_marker};
use crate::children::{ManagedProcess, ProcessRecord};

/// Time for what is ended: it may be a supervisor with connections.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

impl ProcessMarkers {
    /// Ends what an agent before us has started and no record names: one of them was damaged, or could not be written.
    pub(crate) async fn stop_strays(&self, known: &[ProcessRecord]) {
        let mut strays = Vec::new();
        for marker in fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.path()) {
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
    if let Some(mut managed) = process.and_then(|process| ManagedProcess::adopt(&process, GRACE_PERIOD)) {
        tracing::warn!(pid = managed.pid(), "a {} that no readable record names is ended", managed.name());
        managed.stop().await;
    }
    let _ = fs::remove_file(marker);
}

fn is_same(a: &ProcessRecord, b: &ProcessRecord) -> bool {
    (a.pid, &a.started) == (b.pid, &b.started)
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command, Stdio};

    use super::*;

    #[tokio::test]
    async fn stops_only_unrecorded_processes() {
        let dir = tempfile::tempdir().expect("a folder");
        let markers = ProcessMarkers::new(dir.path());
        let start = || {
            let child = Command::new("cat").stdin(Stdio::piped()).spawn().expect("starts");
            let process = ProcessRecord::from_pid("vhost-device", child.id(), PathBuf::from("its.log")).expect("it runs");
            let marker = markers.create(&process);
            (child, process, marker)
        };
        let has_exited = |child: &mut Child| child.try_wait().expect("a child").is_some();
        let ((mut recorded, process, recorded_marker), (mut stray, _, stray_marker)) = (start(), start());
        markers.stop_strays(std::slice::from_ref(&process)).await;
        assert!(has_exited(&mut stray) && !has_exited(&mut recorded));
        assert!(recorded_marker.exists() && !stray_marker.exists());
        recorded.kill().expect("killed");
        recorded.wait().expect("reaped");
        markers.stop_strays(&[process]).await;
        assert!(!recorded_marker.exists(), "nothing is left to find");
    }
}
