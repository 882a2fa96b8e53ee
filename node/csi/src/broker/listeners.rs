//! The listening sockets that the broker keeps, each for all supervisors that ask for it.

use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nova_daemon::socket_in;
use nova_daemon::sys::Socket;
use nova_proto::broker::BrokerError;
use nova_proto::ids::PodUid;
use nova_proto::uds::SocketFile;

use super::place::{self, Inode};

/// Most sockets of one pod. Its app needs what else has room in the folder.
const MAX_LISTENERS_PER_POD: usize = 24;
/// Supervisors ask every few seconds for as long as they accept. A socket that nobody wants any more goes, so that the app gets an error
/// instead of waiting for an answer.
const LISTENER_TTL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Listeners {
    by_name: Mutex<HashMap<(PodUid, SocketFile), Listener>>,
    /// Whose each socket is and when it was given last, whatever has become of its name: for those that could not be marked. Supervisors
    /// accept on a former one for a moment longer.
    issued: Mutex<HashMap<Inode, (PodUid, Instant)>>,
}

#[derive(Debug)]
struct Listener {
    socket: Socket,
    inode: Inode,
    last_requested: Instant,
}

impl Listeners {
    /// The socket of this name; a new one if the app has removed or replaced it, or if there was none.
    pub(super) fn get_or_bind(&self, dir: BorrowedFd<'_>, pod: &PodUid, file: &SocketFile) -> Result<OwnedFd, BrokerError> {
        let mut listeners = self.lock();
        let key = (pod.clone(), file.clone());
        if let Some(listener) = listeners.get_mut(&key).filter(|existing| place::inode_at(dir, file) == Some(existing.inode)) {
            listener.last_requested = Instant::now();
            self.issued().insert(listener.inode, (pod.clone(), listener.last_requested));
            return listener.socket.as_fd().try_clone_to_owned().map_err(|_| BrokerError::Failed);
        }
        if !listeners.contains_key(&key) && listeners.keys().filter(|(owner, _)| owner == pod).count() >= MAX_LISTENERS_PER_POD {
            return Err(BrokerError::Forbidden);
        }
        let (socket, inode) = place::listen(dir, file)?;
        let fd = socket.try_clone().map_err(|_| BrokerError::Failed);
        let last_requested = Instant::now();
        self.issued().insert(inode, (pod.clone(), last_requested));
        listeners.insert(key, Listener { socket: socket.into(), inode, last_requested });
        fd
    }

    /// Whether this is one on which supervisors accept, by whatever name it was found in the folder of `pod`.
    pub(super) fn is_broker_socket(&self, pod: &PodUid, socket: BorrowedFd<'_>) -> bool {
        // Another pod may have the number of a file system that has gone.
        place::is_marked(socket)
            || place::inode_of(socket).is_some_and(|inode| self.issued().get(&inode).is_some_and(|(owner, _)| owner == pod))
    }

    pub(super) fn release_pod(&self, pod: &PodUid) {
        self.lock().retain(|(owner, _), _| owner != pod);
        self.issued().retain(|_, (owner, _)| owner != pod);
    }

    /// Lets go of what nobody wants, and of what no name leads to any more.
    pub(super) fn prune(&self, root: &Path) {
        self.issued().retain(|_, (_, last)| last.elapsed() < LISTENER_TTL);
        self.lock().retain(|(pod, file), listener| {
            let dir = match socket_in::open_dir(root, pod) {
                Ok(dir) => dir,
                // Any other error is ours, and may be over the next time.
                Err(error) => return error != BrokerError::Absent,
            };
            let is_fresh = listener.last_requested.elapsed() < LISTENER_TTL;
            if !is_fresh {
                place::remove(dir.as_fd(), file, listener.inode);
            }
            is_fresh && place::inode_at(dir.as_fd(), file) == Some(listener.inode)
        });
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<(PodUid, SocketFile), Listener>> {
        // Every change is one call on the map: a panic elsewhere leaves it whole.
        self.by_name.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn issued(&self) -> MutexGuard<'_, HashMap<Inode, (PodUid, Instant)>> {
        self.issued.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
