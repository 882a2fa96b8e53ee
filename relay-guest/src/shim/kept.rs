//! Programs that stay open for as long as an app may execute them. A rule of Landlock is about an inode, and on overlayfs a file of the
//! image that has several names (Debian's perl, `BusyBox`) gets another one once the kernel has forgotten its path: then the rule fits no
//! more, and the program does not start. The path of an open file is not forgotten. The forwarder opens them by itself, so that the app
//! has none of them, and nobody can give it others.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::fs::{FileType, fstat};
use tokio::net::UnixStream;
use tokio::sync::OwnedSemaphorePermit;

use super::path::{AT_FDCWD, ThreadFsView};

/// Those of one app.
#[derive(Debug)]
pub(super) struct PinnedFiles {
    files: Vec<OwnedFd>,
    /// Its user's: one for the app, and one for each file. They are free again when the files are closed.
    permits: OwnedSemaphorePermit,
}

impl PinnedFiles {
    /// No file, and the place of the app itself.
    pub(super) fn new(permit: OwnedSemaphorePermit) -> Self {
        Self { files: Vec::new(), permits: permit }
    }

    /// Opens those of `paths`, as the app sees them, that need it; `false`: its user has no place left. It must happen before the app makes
    /// its rules, and may block.
    pub(super) fn pin_all(&mut self, app: &UnixStream, paths: &[Vec<u8>]) -> bool {
        let process = app.peer_cred().ok().and_then(|peer| u32::try_from(peer.pid()?).ok());
        // Who is not seen here is not served either: none of its programs starts.
        let Some(view) = process.and_then(|process| ThreadFsView::for_thread(process).ok()) else { return true };
        let files = paths.iter().filter_map(|path| view.open(AT_FDCWD, path, true).ok());
        files.filter(is_hard_linked).all(|file| self.pin(file))
    }

    fn pin(&mut self, file: OwnedFd) -> bool {
        let Ok(permit) = Arc::clone(self.permits.semaphore()).try_acquire_owned() else { return false };
        self.permits.merge(permit);
        self.files.push(file);
        true
    }
}

fn is_hard_linked(file: &OwnedFd) -> bool {
    fstat(file).is_ok_and(|stat| stat.st_nlink > 1 && FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile)
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn pins_hard_links_within_quota() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = |name: &str| dir.path().join(name).into_os_string().into_encoded_bytes();
        for name in ["one", "two", "single"] {
            std::fs::write(dir.path().join(name), "text").expect("written");
        }
        for name in ["one", "two"] {
            std::fs::hard_link(dir.path().join(name), dir.path().join(format!("other-{name}"))).expect("linked");
        }
        let (app, _exec) = UnixStream::pair().expect("a pair");
        let permits = Arc::new(Semaphore::new(3));
        let new_app = || PinnedFiles::new(Arc::clone(&permits).try_acquire_owned().expect("a place"));
        let mut pinned = new_app();
        assert!(pinned.pin_all(&app, &[path("one"), path("single"), path("none"), path("")]));
        assert_eq!((pinned.files.len(), permits.available_permits()), (1, 1));
        let mut next = new_app();
        assert!(!next.pin_all(&app, &[path("two")]), "there is no place left");
        drop((pinned, next));
        assert_eq!(permits.available_permits(), 3);
    }
}
