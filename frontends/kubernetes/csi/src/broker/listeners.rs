//! The broker's listeners, each shared by all supervisors that request it.

use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nova_daemon::net::pod_socket;
use nova_daemon::sys::Socket;
use nova_proto::broker::BrokerError;
use nova_proto::ids::PodUid;
use nova_proto::uds::SocketFile;

use super::socket_file::{self, Inode};

/// Maximum number of listeners per pod. The volume's remaining inodes are left to the app.
const MAX_LISTENERS_PER_POD: usize = 24;
/// Time after its last request at which a listener is closed, so that the app gets an error instead of hanging.
/// Supervisors repeat the request every few seconds while they are accepting.
const LISTENER_TTL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Listeners {
    by_name: Mutex<HashMap<(PodUid, SocketFile), Listener>>,
    /// Owner and last request time of each socket by inode, to recognize renamed sockets that could not be marked.
    /// Replaced sockets stay listed because supervisors briefly keep accepting on them.
    issued: Mutex<HashMap<Inode, (PodUid, Instant)>>,
}

#[derive(Debug)]
struct Listener {
    socket: Socket,
    inode: Inode,
    last_requested: Instant,
}

impl Listeners {
    /// Returns the listener for `file`, binding a new one if there is none or the app has removed or replaced it.
    pub(super) fn get_or_bind(
        &self,
        dir: BorrowedFd<'_>,
        pod: &PodUid,
        file: &SocketFile,
    ) -> Result<OwnedFd, BrokerError> {
        let mut listeners = self.lock();
        let key = (pod.clone(), file.clone());
        if let Some(listener) = listeners.get_mut(&key)
            && socket_file::inode_at(dir, file) == Some(listener.inode)
        {
            listener.last_requested = Instant::now();
            self.issued().insert(listener.inode, (pod.clone(), listener.last_requested));
            return listener.socket.as_fd().try_clone_to_owned().map_err(|_| BrokerError::Failed);
        }

        if !listeners.contains_key(&key)
            && listeners.keys().filter(|(owner, _)| owner == pod).count() >= MAX_LISTENERS_PER_POD
        {
            return Err(BrokerError::Forbidden);
        }

        let (socket, inode) = socket_file::listen(dir, file)?;
        let fd = socket.try_clone().map_err(|_| BrokerError::Failed);
        let last_requested = Instant::now();
        self.issued().insert(inode, (pod.clone(), last_requested));
        listeners.insert(key, Listener { socket: socket.into(), inode, last_requested });
        fd
    }

    /// Returns whether `socket` is one of the broker's listeners for `pod`, under any name.
    pub(super) fn is_broker_socket(&self, pod: &PodUid, socket: BorrowedFd<'_>) -> bool {
        if socket_file::is_marked(socket) {
            return true;
        }

        let Some(inode) = socket_file::inode_of(socket) else { return false };
        // Compare the pod too, since device numbers of unmounted file systems are reused.
        self.issued().get(&inode).is_some_and(|(owner, _)| owner == pod)
    }

    pub(super) fn release_pod(&self, pod: &PodUid) {
        self.lock().retain(|(owner, _), _| owner != pod);
        self.issued().retain(|_, (owner, _)| owner != pod);
    }

    /// Closes listeners that have expired or are no longer linked under their name.
    pub(super) fn prune(&self, root: &Path) {
        self.issued().retain(|_, (_, last)| last.elapsed() < LISTENER_TTL);
        self.lock().retain(|(pod, file), listener| {
            let dir = match pod_socket::open_dir(root, pod) {
                Ok(dir) => dir,
                // Any other error is local to the broker and may be transient.
                Err(error) => return error != BrokerError::Absent,
            };

            if listener.last_requested.elapsed() >= LISTENER_TTL {
                socket_file::remove(dir.as_fd(), file, listener.inode);
                return false;
            }

            socket_file::inode_at(dir.as_fd(), file) == Some(listener.inode)
        });
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<(PodUid, SocketFile), Listener>> {
        // Every update is a single map operation, so a poisoned map is still consistent.
        self.by_name.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn issued(&self) -> MutexGuard<'_, HashMap<Inode, (PodUid, Instant)>> {
        self.issued.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
