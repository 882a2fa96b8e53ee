//! Unix sockets that only the right people can reach: a private folder, a mode, and a check of who is calling.

use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use nova_daemon::unix::{UnixListener, UnixStream};
use tokio::task::JoinSet;

/// Pause when accepting fails, which is when descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Open connections of one socket; further ones wait until one ends. A supervisor needs two, and 16 for questions about credentials.
const MAX_CONNECTIONS: usize = 64;

/// Why a socket cannot be served at a place.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// Anybody could swap the socket.
    #[error("{0} can be written by others: chmod go-w it, or choose a folder of your own for the socket")]
    InsecureDir(PathBuf),
    /// Another program listens there.
    #[error("{0} is in use: stop the program that listens there, or choose another path")]
    InUse(PathBuf),
    /// Something else is at that path.
    #[error("{0} exists and is not a socket: remove it, or choose another path")]
    NotASocket(PathBuf),
    /// The system refused.
    #[error("cannot {operation} {path}")]
    Io {
        /// What was tried.
        operation: &'static str,
        /// Where.
        path: PathBuf,
        /// Why.
        #[source]
        source: io::Error,
    },
}

/// Listens at `path` with `mode`; the group is `gid` when given. A left-over socket is replaced, anything else is refused.
///
/// # Errors
/// When the folder is writable by others, when somebody listens there, or when the system refuses.
pub fn listen(path: &Path, mode: u32, gid: Option<u32>) -> Result<UnixListener, SocketError> {
    check_dir(parent_dir(path), |meta| meta.mode() & 0o002 == 0)?;
    remove_stale(path)?;
    let listener = UnixListener::bind(path).map_err(io_error("listen at", path))?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(io_error("set the mode of", path))?;
    if let Some(gid) = gid {
        std::os::unix::fs::chown(path, None, Some(gid)).map_err(io_error("set the group of", path))?;
    }
    Ok(listener)
}

/// Listens at `path` for one user alone.
///
/// # Errors
/// As [`listen`], also when anybody but us can change what `path` leads to; and only root can give a socket to somebody else.
pub fn listen_for_user(path: &Path, uid: u32, gid: u32) -> Result<UnixListener, SocketError> {
    // Whoever could put a link in the socket's place would be given the file that it leads to.
    let path = &secure_path(path)?;
    let listener = listen(path, 0o600, Some(gid))?;
    std::os::unix::fs::chown(path, Some(uid), None).map_err(io_error("set the owner of", path))?;
    Ok(listener)
}

/// Accepts peers that run as one of `uids`, each as a task, until it is dropped. `remedy` is for a peer that should be one of them.
/// One socket cannot take the descriptors that all others need.
pub async fn serve<T: Future<Output = ()> + Send + 'static>(
    listener: UnixListener,
    uids: Vec<u32>,
    remedy: &str,
    handler: impl Fn(UnixStream) -> T,
) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
            Some(_) = connections.join_next() => continue,
        };
        match accepted {
            Ok(stream) if peer_is_one_of(&stream, &uids) => {
                connections.spawn(handler(stream));
            }
            Ok(stream) => {
                let uid = stream.peer_cred().map(|peer| peer.uid()).ok();
                tracing::warn!(?uid, "refused a supervisor: {remedy}");
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a supervisor");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Whether the peer of `stream` runs as one of `uids`.
#[must_use]
pub fn peer_is_one_of(stream: &UnixStream, uids: &[u32]) -> bool {
    stream.peer_cred().is_ok_and(|peer| uids.contains(&peer.uid()))
}

fn check_dir(path: &Path, is_secure: impl Fn(&fs::Metadata) -> bool) -> Result<(), SocketError> {
    let meta = fs::metadata(path).map_err(io_error("read", path))?;
    if is_secure(&meta) { Ok(()) } else { Err(SocketError::InsecureDir(path.to_path_buf())) }
}

fn parent_dir(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The same path without links, when nobody but us can change any part of it.
fn secure_path(path: &Path) -> Result<PathBuf, SocketError> {
    let trusted_uids = [0, nix::unistd::geteuid().as_raw()];
    let dir = fs::canonicalize(parent_dir(path)).map_err(io_error("find the folder of", path))?;
    check_dir(&dir, |meta| meta.mode() & 0o022 == 0)?;
    for ancestor in dir.ancestors() {
        // In a folder such as /tmp nobody can move what is another's.
        check_dir(ancestor, |meta| {
            trusted_uids.contains(&meta.uid()) && (meta.mode() & 0o022 == 0 || meta.mode() & 0o1000 != 0)
        })?;
    }
    Ok(dir.join(path.file_name().unwrap_or_default()))
}

fn remove_stale(path: &Path) -> Result<(), SocketError> {
    let Ok(meta) = fs::symlink_metadata(path) else { return Ok(()) };
    if !meta.file_type().is_socket() {
        return Err(SocketError::NotASocket(path.to_path_buf()));
    }
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        return Err(SocketError::InUse(path.to_path_buf()));
    }
    fs::remove_file(path).map_err(io_error("remove", path))
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> SocketError {
    let path = path.to_path_buf();
    move |source| SocketError::Io { operation, path, source }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::mpsc;

    use super::*;

    fn temp_dir(mode: u32) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a folder");
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).expect("its mode");
        dir
    }

    #[tokio::test]
    async fn rejects_world_writable_dir() {
        let dir = temp_dir(0o777);
        assert!(matches!(listen(&dir.path().join("s"), 0o660, None), Err(SocketError::InsecureDir(_))));
    }

    #[tokio::test]
    async fn user_socket_rejects_group_writable_dir() {
        let (uid, gid) = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
        let dir = temp_dir(0o770);
        let path = dir.path().join("s");
        assert!(matches!(listen_for_user(&path, uid, gid), Err(SocketError::InsecureDir(_))));
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).expect("its mode");
        let _listener = listen_for_user(&path, uid, gid).expect("listens");
        assert_eq!(fs::metadata(&path).expect("there").mode() & 0o777, 0o600);
        // Who can write above could put another folder in the place of the right one.
        let subdir = dir.path().join("below");
        fs::create_dir(&subdir).expect("made");
        fs::set_permissions(&subdir, fs::Permissions::from_mode(0o755)).expect("its mode");
        let _listener = listen_for_user(&subdir.join("s"), uid, gid).expect("listens");
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o775)).expect("its mode");
        assert!(matches!(listen_for_user(&subdir.join("t"), uid, gid), Err(SocketError::InsecureDir(_))));
    }

    #[tokio::test]
    async fn replaces_only_stale_sockets() {
        let dir = temp_dir(0o750);
        let path = dir.path().join("s");
        fs::write(&path, "keep").expect("a file");
        assert!(matches!(listen(&path, 0o660, None), Err(SocketError::NotASocket(_))));
        fs::remove_file(&path).expect("removed");
        let first = listen(&path, 0o660, None).expect("listens");
        assert!(matches!(listen(&path, 0o660, None), Err(SocketError::InUse(_))));
        drop(first);
        // A program that another test has just started may still hold the dead one.
        let retry = async {
            loop {
                match listen(&path, 0o660, None) {
                    Err(SocketError::InUse(_)) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
                    second => return second,
                }
            }
        };
        let second = tokio::time::timeout(Duration::from_secs(60), retry).await.expect("nobody listens any more");
        let _second = second.expect("listens again");
        assert_eq!(fs::metadata(&path).expect("there").mode() & 0o777, 0o660);
    }

    #[tokio::test]
    async fn limits_concurrent_connections() {
        let dir = temp_dir(0o750);
        let path = dir.path().join("s");
        let listener = listen(&path, 0o600, None).expect("listens");
        let mut peers = Vec::new();
        for _ in 0..MAX_CONNECTIONS + 8 {
            peers.push(UnixStream::connect(&path).await.expect("the kernel's queue has room"));
        }
        let (open, peak) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let (accepted_tx, mut accepted) = mpsc::unbounded_channel();
        let peak_ref = Arc::clone(&peak);
        let handler = move |mut stream: UnixStream| {
            peak_ref.fetch_max(open.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            accepted_tx.send(()).expect("the test looks");
            let open = Arc::clone(&open);
            async move {
                let _eof = tokio::io::AsyncReadExt::read_u8(&mut stream).await;
                open.fetch_sub(1, Ordering::SeqCst);
            }
        };
        let uid = nix::unistd::geteuid().as_raw();
        let server = tokio::spawn(serve(listener, vec![uid], "", handler));
        for _ in 0..MAX_CONNECTIONS {
            accepted.recv().await.expect("there is room");
        }
        drop(peers);
        for _ in 0..8 {
            accepted.recv().await.expect("there is room again");
        }
        assert_eq!(peak.load(Ordering::SeqCst), MAX_CONNECTIONS);
        server.abort();
    }

    #[tokio::test]
    async fn matches_peer_by_uid() {
        let dir = temp_dir(0o750);
        let _listener = listen(&dir.path().join("s"), 0o600, None).expect("listens");
        let client = UnixStream::connect(dir.path().join("s")).await.expect("connects");
        let uid = nix::unistd::geteuid().as_raw();
        assert!(peer_is_one_of(&client, &[uid]));
        assert!(!peer_is_one_of(&client, &[uid + 1]));
    }
}
