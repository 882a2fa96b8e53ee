//! Processes that are marked and that nobody knows any more.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;

use super::{Marks, read};
use crate::children::{Owned, Process};

/// Time for what is ended: it may be a supervisor with connections.
const PATIENCE: Duration = Duration::from_secs(10);

impl Marks {
    /// Ends what an agent before us has started and no record names: one of them was damaged, or could not be written.
    pub(crate) async fn end_all_but(&self, known: &[Process]) {
        let mut strays = Vec::new();
        for mark in fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.path()) {
            let process = read(&mark).filter(Process::runs);
            let is_known = process.as_ref().is_some_and(|process| known.iter().any(|known| is_same(known, process)));
            if !is_known {
                strays.push(end(process, mark));
            }
        }
        join_all(strays).await;
    }
}

async fn end(process: Option<Process>, mark: PathBuf) {
    if let Some(mut owned) = process.and_then(|process| Owned::adopt(&process, PATIENCE)) {
        tracing::warn!(pid = owned.pid(), "a {} that no readable record names is ended", owned.name());
        owned.stop().await;
    }
    let _ = fs::remove_file(mark);
}

fn is_same(one: &Process, other: &Process) -> bool {
    (one.pid, &one.started) == (other.pid, &other.started)
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command, Stdio};

    use super::*;

    #[tokio::test]
    async fn what_no_record_names_is_ended_and_what_one_names_goes_on() {
        let folder = tempfile::tempdir().expect("a folder");
        let marks = Marks::new(folder.path());
        let start = || {
            let child = Command::new("cat").stdin(Stdio::piped()).spawn().expect("starts");
            let process = Process::running("vhost-device", child.id(), PathBuf::from("its.log")).expect("it runs");
            let mark = marks.set(&process);
            (child, process, mark)
        };
        let has_ended = |child: &mut Child| child.try_wait().expect("a child").is_some();
        let ((mut kept, process, its_mark), (mut stray, _, other_mark)) = (start(), start());
        marks.end_all_but(std::slice::from_ref(&process)).await;
        assert!(has_ended(&mut stray) && !has_ended(&mut kept));
        assert!(its_mark.exists() && !other_mark.exists());
        kept.kill().expect("killed");
        kept.wait().expect("reaped");
        marks.end_all_but(&[process]).await;
        assert!(!its_mark.exists(), "nothing is left to find");
    }
}
