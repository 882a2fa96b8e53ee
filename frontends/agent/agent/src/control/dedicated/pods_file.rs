//! The file in which another node agent lists the pods of a dedicated supervisor.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::{fs, io};

use nova_daemon::error_chain::format_error_chain;
use nova_daemon::file_watch::PollTimer;
use nova_daemon::files;
use nova_proto::ids::{InvalidIdError, PodUid};
use tokio::sync::watch;

use super::identity::PodSource;
use crate::host::sockets::{SocketError, check_direct_path, trusted_uids};
use crate::lock;

/// Enough for a thousand pods.
const MAX_FILE_BYTES: u64 = 64 * 1024;

/// A file of pod UIDs, one per line. It lists no pods while it cannot be read or trusted.
pub(super) struct PodsFile {
    path: PathBuf,
    /// The pods or the error message of the last read.
    contents: Mutex<Result<Vec<String>, String>>,
    revision: watch::Sender<u64>,
}

#[derive(Debug, thiserror::Error)]
enum PodsFileError {
    #[error("cannot read it: {0}; check --pods")]
    Read(#[from] io::Error),
    #[error(transparent)]
    Path(#[from] SocketError),
    #[error("it is a link, or another user can write to it: use a regular file of root with mode 0644")]
    Insecure,
    #[error("its last line is incomplete: end it with a line feed")]
    Truncated,
    #[error(transparent)]
    InvalidUid(#[from] InvalidIdError),
}

impl PodsFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, contents: Mutex::new(Ok(Vec::new())), revision: watch::Sender::new(0) }
    }

    /// Rereads the file periodically, which also notices changed permissions of its directories. Never returns.
    pub(super) async fn watch(&self) {
        let mut timer = PollTimer::default();
        loop {
            self.refresh();
            timer.wait().await;
        }
    }
}

impl PodSource for PodsFile {
    fn refresh(&self) {
        let current = read(&self.path).map_err(|error| format_error_chain(&error));
        let mut contents = lock(&self.contents);
        if *contents == current {
            return;
        }

        let file = self.path.display();
        match &current {
            Ok(pods) => tracing::info!(%file, pods = pods.len(), "loaded the pods file"),
            Err(error) => tracing::error!(%file, %error, "denying all SVIDs because of the pods file"),
        }

        *contents = current;
        self.revision.send_modify(|revision| *revision += 1);
    }

    fn pods(&self) -> Vec<String> {
        lock(&self.contents).clone().unwrap_or_default()
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }
}

fn read(path: &Path) -> Result<Vec<String>, PodsFileError> {
    // After this check, no other user can replace the file between the next steps.
    check_direct_path(path)?;
    if !is_protected(&fs::symlink_metadata(path)?) {
        return Err(PodsFileError::Insecure);
    }

    let bytes = files::read(path, MAX_FILE_BYTES).map_err(io::Error::from)?;
    // Part of one pod's UID may be the UID of another.
    if !bytes.is_empty() && !bytes.ends_with(b"\n") {
        return Err(PodsFileError::Truncated);
    }

    let mut pods = Vec::new();
    for uid in String::from_utf8_lossy(&bytes).split_whitespace() {
        pods.push(PodUid::new(uid)?.into());
    }
    Ok(pods)
}

fn is_protected(file: &fs::Metadata) -> bool {
    file.is_file() && file.mode() & 0o022 == 0 && trusted_uids().contains(&file.uid())
}
