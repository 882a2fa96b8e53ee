//! The listening sockets that the broker keeps, each for all supervisors that ask for it.

use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nova_daemon::socket_in;
use nova_daemon::sys::Socket;
use nova_proto::broker::Refusal;
use nova_proto::ids::PodUid;
use nova_proto::uds::SocketFile;

use super::place::{self, Inode};

/// Most sockets of one pod. Its app needs what else has room in the folder.
const MOST_OF_A_POD: usize = 24;
/// Supervisors ask every few seconds for as long as they accept. A socket that nobody wants any more goes, so that the app gets an error
/// instead of waiting for an answer.
const KEPT: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Listeners {
    by_name: Mutex<HashMap<(PodUid, SocketFile), Listener>>,
    /// Whose each socket is and when it was given last, whatever has become of its name: for those that could not be marked. Supervisors
    /// accept on a former one for a moment longer.
    given: Mutex<HashMap<Inode, (PodUid, Instant)>>,
}

#[derive(Debug)]
struct Listener {
    socket: Socket,
    inode: Inode,
    wanted: Instant,
}

impl Listeners {
    /// The socket of this name; a new one if the app has removed or replaced it, or if there was none.
    pub(super) fn give(&self, folder: BorrowedFd<'_>, pod: &PodUid, file: &SocketFile) -> Result<OwnedFd, Refusal> {
        let mut all = self.lock();
        let key = (pod.clone(), file.clone());
        if let Some(listener) = all.get_mut(&key).filter(|kept| place::at(folder, file) == Some(kept.inode)) {
            listener.wanted = Instant::now();
            self.given().insert(listener.inode, (pod.clone(), listener.wanted));
            return listener.socket.as_fd().try_clone_to_owned().map_err(|_| Refusal::Failed);
        }
        if !all.contains_key(&key) && all.keys().filter(|(of, _)| of == pod).count() >= MOST_OF_A_POD {
            return Err(Refusal::Forbidden);
        }
        let (socket, inode) = place::listen(folder, file)?;
        let given = socket.try_clone().map_err(|_| Refusal::Failed);
        let wanted = Instant::now();
        self.given().insert(inode, (pod.clone(), wanted));
        all.insert(key, Listener { socket: socket.into(), inode, wanted });
        given
    }

    /// Whether this is one on which supervisors accept, by whatever name it was found in the folder of `pod`.
    pub(super) fn has_made(&self, pod: &PodUid, found: BorrowedFd<'_>) -> bool {
        // Another pod may have the number of a file system that has gone.
        place::is_marked(found)
            || place::of(found).is_some_and(|inode| self.given().get(&inode).is_some_and(|(of, _)| of == pod))
    }

    pub(super) fn forget(&self, pod: &PodUid) {
        self.lock().retain(|(of, _), _| of != pod);
        self.given().retain(|_, (of, _)| of != pod);
    }

    /// Lets go of what nobody wants, and of what no name leads to any more.
    pub(super) fn tidy(&self, root: &Path) {
        self.given().retain(|_, (_, last)| last.elapsed() < KEPT);
        self.lock().retain(|(pod, file), listener| {
            let folder = match socket_in::folder(root, pod) {
                Ok(folder) => folder,
                // Any other error is ours, and may be over the next time.
                Err(refusal) => return refusal != Refusal::Absent,
            };
            let is_wanted = listener.wanted.elapsed() < KEPT;
            if !is_wanted {
                place::remove(folder.as_fd(), file, listener.inode);
            }
            is_wanted && place::at(folder.as_fd(), file) == Some(listener.inode)
        });
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<(PodUid, SocketFile), Listener>> {
        // Every change is one call on the map: a panic elsewhere leaves it whole.
        self.by_name.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn given(&self) -> MutexGuard<'_, HashMap<Inode, (PodUid, Instant)>> {
        self.given.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
