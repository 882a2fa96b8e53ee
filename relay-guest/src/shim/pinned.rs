//! Pins hard-linked executables by keeping them open while an app may execute them.
//!
//! Landlock rules refer to inodes. On overlayfs, an image file with several links (Debian's perl, `BusyBox`) gets a new
//! inode once its dentry is evicted, after which the rule no longer matches and the exec fails. Holding the file open
//! prevents eviction. The forwarder opens the files itself, so the app neither inherits them nor can substitute others.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::fs::{FileType, fstat};
use tokio::net::UnixStream;
use tokio::sync::OwnedSemaphorePermit;

use super::path::{AT_FDCWD, ThreadFsView};

/// The pinned executables of one app.
#[derive(Debug)]
pub(super) struct PinnedFiles {
    files: Vec<OwnedFd>,
    /// Permits from the user's descriptor quota: one for the app and one per file.
    permits: OwnedSemaphorePermit,
}

impl PinnedFiles {
    /// Creates an empty set that holds the app's own permit.
    pub(super) fn new(permit: OwnedSemaphorePermit) -> Self {
        Self { files: Vec::new(), permits: permit }
    }

    /// Pins those of `paths` that are hard-linked, resolving them in the app's filesystem view. Returns `false` if the
    /// user's quota is exhausted.
    ///
    /// Must be called before the app creates its Landlock rules. May block.
    pub(super) fn pin_all(&mut self, app: &UnixStream, paths: &[Vec<u8>]) -> bool {
        let process = app.peer_cred().ok().and_then(|peer| u32::try_from(peer.pid()?).ok());
        // If the process is not visible here, none of its execs can be served anyway.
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
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).into_os_string().into_encoded_bytes();

        for name in ["one", "two", "single"] {
            std::fs::write(dir.path().join(name), "text").unwrap();
        }

        for name in ["one", "two"] {
            std::fs::hard_link(dir.path().join(name), dir.path().join(format!("other-{name}"))).unwrap();
        }

        let (app, _exec) = UnixStream::pair().unwrap();
        let permits = Arc::new(Semaphore::new(3));
        let new_app = || PinnedFiles::new(Arc::clone(&permits).try_acquire_owned().unwrap());
        let mut pinned = new_app();
        assert!(pinned.pin_all(&app, &[path("one"), path("single"), path("none"), path("")]));
        assert_eq!((pinned.files.len(), permits.available_permits()), (1, 1));

        let mut next = new_app();
        assert!(!next.pin_all(&app, &[path("two")]), "quota is exhausted");

        drop((pinned, next));
        assert_eq!(permits.available_permits(), 3);
    }
}
