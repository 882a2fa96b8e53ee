//! Programs that stay open for as long as an app may execute them. A rule of Landlock is about an inode, and on overlayfs a file of the
//! image that has several names (Debian's perl, `BusyBox`) gets another one once the kernel has forgotten its path: then the rule fits no
//! more, and the program does not start. The path of an open file is not forgotten. The forwarder opens them by itself, so that the app
//! has none of them, and nobody can give it others.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::fs::{FileType, fstat};
use tokio::net::UnixStream;
use tokio::sync::OwnedSemaphorePermit;

use super::path::{CURRENT, View};

/// Those of one app.
#[derive(Debug)]
pub(super) struct Kept {
    files: Vec<OwnedFd>,
    /// Its user's: one for the app, and one for each file. They are free again when the files are closed.
    places: OwnedSemaphorePermit,
}

impl Kept {
    /// No file, and the place of the app itself.
    pub(super) fn new(place: OwnedSemaphorePermit) -> Self {
        Self { files: Vec::new(), places: place }
    }

    /// Opens those of `paths`, as the app sees them, that need it; `false`: its user has no place left. It must happen before the app makes
    /// its rules, and may block.
    pub(super) fn open(&mut self, app: &UnixStream, paths: &[Vec<u8>]) -> bool {
        let process = app.peer_cred().ok().and_then(|peer| u32::try_from(peer.pid()?).ok());
        // Who is not seen here is not served either: none of its programs starts.
        let Some(view) = process.and_then(|process| View::of(process).ok()) else { return true };
        let files = paths.iter().filter_map(|path| view.open(CURRENT, path, true).ok());
        files.filter(has_more_names).all(|file| self.keep(file))
    }

    fn keep(&mut self, file: OwnedFd) -> bool {
        let Ok(place) = Arc::clone(self.places.semaphore()).try_acquire_owned() else { return false };
        self.places.merge(place);
        self.files.push(file);
        true
    }
}

fn has_more_names(file: &OwnedFd) -> bool {
    fstat(file).is_ok_and(|stat| stat.st_nlink > 1 && FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile)
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn only_files_with_several_names_are_open_and_no_more_than_their_user_has_places() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = |name: &str| dir.path().join(name).into_os_string().into_encoded_bytes();
        for name in ["one", "two", "single"] {
            std::fs::write(dir.path().join(name), "text").expect("written");
        }
        for name in ["one", "two"] {
            std::fs::hard_link(dir.path().join(name), dir.path().join(format!("other-{name}"))).expect("linked");
        }
        let (app, _exec) = UnixStream::pair().expect("a pair");
        let places = Arc::new(Semaphore::new(3));
        let app_of_this_user = || Kept::new(Arc::clone(&places).try_acquire_owned().expect("a place"));
        let mut kept = app_of_this_user();
        assert!(kept.open(&app, &[path("one"), path("single"), path("none"), path("")]));
        assert_eq!((kept.files.len(), places.available_permits()), (1, 1));
        let mut next = app_of_this_user();
        assert!(!next.open(&app, &[path("two")]), "there is no place left");
        drop((kept, next));
        assert_eq!(places.available_permits(), 3);
    }
}
