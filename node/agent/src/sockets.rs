//! Unix sockets that only the right people can reach: a private folder, a mode, and a check of who is calling.

use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use nova_daemon::unix::{UnixListener, UnixStream};
use tokio::task::JoinSet;

/// Pause when accepting fails, which is when descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Open connections of one socket; further ones wait until one ends. A supervisor needs two, and 16 for questions about credentials.
const MOST_CONNECTIONS: usize = 64;

/// Why a socket cannot be served at a place.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// Anybody could swap the socket.
    #[error("{0} can be written by others: chmod go-w it, or choose a folder of your own for the socket")]
    OpenFolder(PathBuf),
    /// Another program listens there.
    #[error("{0} is in use: stop the program that listens there, or choose another path")]
    InUse(PathBuf),
    /// Something else is at that path.
    #[error("{0} exists and is not a socket: remove it, or choose another path")]
    NotASocket(PathBuf),
    /// The system refused.
    #[error("cannot {what} {path}")]
    Io {
        /// What was tried.
        what: &'static str,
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
    check_folder(folder_of(path), |meta| meta.mode() & 0o002 == 0)?;
    remove_stale(path)?;
    let listener = UnixListener::bind(path).map_err(failed("listen at", path))?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(failed("set the mode of", path))?;
    if let Some(gid) = gid {
        std::os::unix::fs::chown(path, None, Some(gid)).map_err(failed("set the group of", path))?;
    }
    Ok(listener)
}

/// Listens at `path` for one user alone.
///
/// # Errors
/// As [`listen`], also when anybody but us can change what `path` leads to; and only root can give a socket to somebody else.
pub fn listen_for(path: &Path, uid: u32, gid: u32) -> Result<UnixListener, SocketError> {
    // Whoever could put a link in the socket's place would be given the file that it leads to.
    let path = &closed(path)?;
    let listener = listen(path, 0o600, Some(gid))?;
    std::os::unix::fs::chown(path, Some(uid), None).map_err(failed("set the owner of", path))?;
    Ok(listener)
}

/// Accepts peers that run as one of `uids`, each as a task, until it is dropped. `remedy` is for a peer that should be one of them.
/// One socket cannot take the descriptors that all others need.
pub async fn serve<T: Future<Output = ()> + Send + 'static>(
    listener: UnixListener,
    uids: Vec<u32>,
    remedy: &str,
    connection: impl Fn(UnixStream) -> T,
) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept(), if connections.len() < MOST_CONNECTIONS => accepted,
            Some(_) = connections.join_next() => continue,
        };
        match accepted {
            Ok(stream) if peer_is_one_of(&stream, &uids) => {
                connections.spawn(connection(stream));
            }
            Ok(stream) => {
                let uid = stream.peer_cred().map(|peer| peer.uid()).ok();
                tracing::warn!(?uid, "refused a supervisor: {remedy}");
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a supervisor");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Whether the peer of `stream` runs as one of `uids`.
#[must_use]
pub fn peer_is_one_of(stream: &UnixStream, uids: &[u32]) -> bool {
    stream.peer_cred().is_ok_and(|peer| uids.contains(&peer.uid()))
}

fn check_folder(path: &Path, is_closed: impl Fn(&fs::Metadata) -> bool) -> Result<(), SocketError> {
    let meta = fs::metadata(path).map_err(failed("read", path))?;
    if is_closed(&meta) { Ok(()) } else { Err(SocketError::OpenFolder(path.to_path_buf())) }
}

fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The same path without links, when nobody but us can change any part of it.
fn closed(path: &Path) -> Result<PathBuf, SocketError> {
    let ours = [0, nix::unistd::geteuid().as_raw()];
    let folder = fs::canonicalize(folder_of(path)).map_err(failed("find the folder of", path))?;
    check_folder(&folder, |meta| meta.mode() & 0o022 == 0)?;
    for part in folder.ancestors() {
        // In a folder such as /tmp nobody can move what is another's.
        check_folder(part, |meta| {
            ours.contains(&meta.uid()) && (meta.mode() & 0o022 == 0 || meta.mode() & 0o1000 != 0)
        })?;
    }
    Ok(folder.join(path.file_name().unwrap_or_default()))
}

fn remove_stale(path: &Path) -> Result<(), SocketError> {
    let Ok(meta) = fs::symlink_metadata(path) else { return Ok(()) };
    if !meta.file_type().is_socket() {
        return Err(SocketError::NotASocket(path.to_path_buf()));
    }
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        return Err(SocketError::InUse(path.to_path_buf()));
    }
    fs::remove_file(path).map_err(failed("remove", path))
}

fn failed(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> SocketError {
    let path = path.to_path_buf();
    move |source| SocketError::Io { what, path, source }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::mpsc;

    use super::*;

    fn folder(mode: u32) -> tempfile::TempDir {
        let folder = tempfile::tempdir().expect("a folder");
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(mode)).expect("its mode");
        folder
    }

    #[tokio::test]
    async fn a_folder_that_others_can_write_is_refused() {
        let folder = folder(0o777);
        assert!(matches!(listen(&folder.path().join("s"), 0o660, None), Err(SocketError::OpenFolder(_))));
    }

    #[tokio::test]
    async fn a_socket_for_one_user_is_not_made_where_a_group_could_swap_it() {
        let (uid, gid) = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
        let folder = folder(0o770);
        let path = folder.path().join("s");
        assert!(matches!(listen_for(&path, uid, gid), Err(SocketError::OpenFolder(_))));
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).expect("its mode");
        let _listener = listen_for(&path, uid, gid).expect("listens");
        assert_eq!(fs::metadata(&path).expect("there").mode() & 0o777, 0o600);
        // Who can write above could put another folder in the place of the right one.
        let below = folder.path().join("below");
        fs::create_dir(&below).expect("made");
        fs::set_permissions(&below, fs::Permissions::from_mode(0o755)).expect("its mode");
        let _listener = listen_for(&below.join("s"), uid, gid).expect("listens");
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o775)).expect("its mode");
        assert!(matches!(listen_for(&below.join("t"), uid, gid), Err(SocketError::OpenFolder(_))));
    }

    #[tokio::test]
    async fn a_file_or_a_served_socket_is_not_replaced_and_a_dead_one_is() {
        let folder = folder(0o750);
        let path = folder.path().join("s");
        fs::write(&path, "keep").expect("a file");
        assert!(matches!(listen(&path, 0o660, None), Err(SocketError::NotASocket(_))));
        fs::remove_file(&path).expect("removed");
        let first = listen(&path, 0o660, None).expect("listens");
        assert!(matches!(listen(&path, 0o660, None), Err(SocketError::InUse(_))));
        drop(first);
        // A program that another test has just started may still hold the dead one.
        let again = async {
            loop {
                match listen(&path, 0o660, None) {
                    Err(SocketError::InUse(_)) => tokio::time::sleep(ACCEPT_PAUSE).await,
                    second => return second,
                }
            }
        };
        let second = tokio::time::timeout(Duration::from_secs(60), again).await.expect("nobody listens any more");
        let _second = second.expect("listens again");
        assert_eq!(fs::metadata(&path).expect("there").mode() & 0o777, 0o660);
    }

    #[tokio::test]
    async fn whoever_connects_without_end_waits_and_takes_only_the_part_of_one_socket() {
        let folder = folder(0o750);
        let path = folder.path().join("s");
        let listener = listen(&path, 0o600, None).expect("listens");
        let mut peers = Vec::new();
        for _ in 0..MOST_CONNECTIONS + 8 {
            peers.push(UnixStream::connect(&path).await.expect("the kernel's queue has room"));
        }
        let (open, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let (news, mut accepted) = mpsc::unbounded_channel();
        let seen = Arc::clone(&most);
        let connection = move |mut stream: UnixStream| {
            seen.fetch_max(open.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            news.send(()).expect("the test looks");
            let open = Arc::clone(&open);
            async move {
                let _ended = tokio::io::AsyncReadExt::read_u8(&mut stream).await;
                open.fetch_sub(1, Ordering::SeqCst);
            }
        };
        let own = nix::unistd::geteuid().as_raw();
        let server = tokio::spawn(serve(listener, vec![own], "", connection));
        for _ in 0..MOST_CONNECTIONS {
            accepted.recv().await.expect("there is room");
        }
        drop(peers);
        for _ in 0..8 {
            accepted.recv().await.expect("there is room again");
        }
        assert_eq!(most.load(Ordering::SeqCst), MOST_CONNECTIONS);
        server.abort();
    }

    #[tokio::test]
    async fn a_peer_with_another_uid_is_not_one_of_ours() {
        let folder = folder(0o750);
        let _listener = listen(&folder.path().join("s"), 0o600, None).expect("listens");
        let left = UnixStream::connect(folder.path().join("s")).await.expect("connects");
        let own = nix::unistd::geteuid().as_raw();
        assert!(peer_is_one_of(&left, &[own]));
        assert!(!peer_is_one_of(&left, &[own + 1]));
    }
}
