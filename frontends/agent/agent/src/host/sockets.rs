//! Unix listeners protected by directory permissions, socket mode and `SO_PEERCRED` checks.

use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use nova_daemon::files::parent_dir;
use nova_daemon::net::unix::{UnixListener, UnixStream};
use tokio::task::JoinSet;

/// Delay after a failed accept, which usually means that file descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Connection limit per socket. Further connections wait in the backlog. A supervisor needs two, plus 16 for credential
/// requests.
const MAX_CONNECTIONS: usize = 64;

/// An error creating a listener.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// Other users could replace the socket.
    #[error("{0} is writable by other users: chmod go-w it, or choose a private directory")]
    InsecureDir(PathBuf),
    #[error("{given} passes through a symlink or `..`: use {resolved}")]
    IndirectPath { given: PathBuf, resolved: PathBuf },
    #[error("{0} is in use: stop the process listening on it, or choose another path")]
    InUse(PathBuf),
    #[error("{0} exists and is not a socket: remove it, or choose another path")]
    NotASocket(PathBuf),
    #[error("cannot {operation} {path}")]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
}

/// Binds a listener at `path` with `mode` and, if given, group `gid`. A stale socket is replaced.
///
/// # Errors
/// Fails if the directory is world-writable, the socket is in use, or the path is another kind of file.
pub fn listen(path: &Path, mode: u32, gid: Option<u32>) -> Result<UnixListener, SocketError> {
    check_dir(parent_dir(path), |meta| meta.mode() & 0o002 == 0)?;
    remove_stale(path)?;

    let listener = UnixListener::bind(path).map_err(io_error("listen on", path))?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(io_error("set the mode of", path))?;
    if let Some(gid) = gid {
        std::os::unix::fs::chown(path, None, Some(gid)).map_err(io_error("set the group of", path))?;
    }

    Ok(listener)
}

/// Binds a listener at `path` that only `uid` can access. Requires root unless `uid` is the agent's own.
///
/// # Errors
/// As [`listen`], and also if another user could modify any component of `path`.
pub(crate) fn listen_for_user(path: &Path, uid: u32, gid: u32) -> Result<UnixListener, SocketError> {
    // An attacker that swapped the socket for a symlink would become the owner of its target.
    let path = &secure_path(path)?;
    let listener = listen(path, 0o600, Some(gid))?;
    std::os::unix::fs::chown(path, Some(uid), None).map_err(io_error("set the owner of", path))?;
    Ok(listener)
}

/// Accepts peers running as one of `uids` and spawns a task for each, until the future is dropped. `remedy` is logged
/// when a peer is rejected.
///
/// Connections are capped so that one socket cannot exhaust the agent's file descriptors.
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
                tracing::warn!(?uid, "rejected a supervisor: {remedy}");
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a supervisor");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Returns whether the peer of `stream` runs as one of `uids`.
pub(crate) fn peer_is_one_of(stream: &UnixStream, uids: &[u32]) -> bool {
    stream.peer_cred().is_ok_and(|peer| uids.contains(&peer.uid()))
}

/// Returns the users that can control this process anyway: root and its own.
pub(crate) fn trusted_uids() -> [u32; 3] {
    // In a user namespace, the host's root appears as the overflow UID.
    let host_root = fs::metadata("/").map_or(0, |meta| meta.uid());
    [0, host_root, nix::unistd::geteuid().as_raw()]
}

/// Verifies that only [trusted users](trusted_uids) can change which directory entry `path` names.
pub(crate) fn check_direct_path(path: &Path) -> Result<(), SocketError> {
    let given = std::path::absolute(path).map_err(io_error("resolve", path))?;
    let resolved = secure_path(path)?;

    // The directories that hold any symlinks have not been checked.
    if resolved == given { Ok(()) } else { Err(SocketError::IndirectPath { given, resolved }) }
}

fn check_dir(path: &Path, is_secure: impl Fn(&fs::Metadata) -> bool) -> Result<(), SocketError> {
    let meta = fs::metadata(path).map_err(io_error("read", path))?;
    if is_secure(&meta) { Ok(()) } else { Err(SocketError::InsecureDir(path.to_path_buf())) }
}

/// Canonicalizes `path` and verifies that only root or the agent's user can modify any of its components.
fn secure_path(path: &Path) -> Result<PathBuf, SocketError> {
    let trusted_uids = trusted_uids();
    let dir = fs::canonicalize(parent_dir(path)).map_err(io_error("resolve the directory of", path))?;
    check_dir(&dir, |meta| meta.mode() & 0o022 == 0)?;

    for ancestor in dir.ancestors() {
        // In a sticky directory such as /tmp, users cannot rename each other's entries.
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
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();
        dir
    }

    #[tokio::test]
    async fn rejects_world_writable_dir() {
        let dir = temp_dir(0o777);
        assert!(matches!(listen(&dir.path().join("s"), 0o660, None), Err(SocketError::InsecureDir(_))));
    }

    #[tokio::test]
    async fn user_socket_rejects_group_writable_dir() {
        let uid = nix::unistd::geteuid().as_raw();
        let gid = nix::unistd::getegid().as_raw();
        let dir = temp_dir(0o770);
        let path = dir.path().join("s");
        assert!(matches!(listen_for_user(&path, uid, gid), Err(SocketError::InsecureDir(_))));

        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let _listener = listen_for_user(&path, uid, gid).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);

        // Write access to an ancestor would allow replacing the directory.
        let subdir = dir.path().join("below");
        fs::create_dir(&subdir).unwrap();
        fs::set_permissions(&subdir, fs::Permissions::from_mode(0o755)).unwrap();
        let _listener = listen_for_user(&subdir.join("s"), uid, gid).unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o775)).unwrap();
        assert!(matches!(listen_for_user(&subdir.join("t"), uid, gid), Err(SocketError::InsecureDir(_))));
    }

    #[tokio::test]
    async fn replaces_only_stale_sockets() {
        let dir = temp_dir(0o750);
        let path = dir.path().join("s");
        fs::write(&path, "keep").unwrap();
        assert!(matches!(listen(&path, 0o660, None), Err(SocketError::NotASocket(_))));

        fs::remove_file(&path).unwrap();
        let first = listen(&path, 0o660, None).unwrap();
        assert!(matches!(listen(&path, 0o660, None), Err(SocketError::InUse(_))));

        drop(first);

        // A child process just forked by another test may still hold the old listener.
        let retry = async {
            loop {
                match listen(&path, 0o660, None) {
                    Err(SocketError::InUse(_)) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
                    second => return second,
                }
            }
        };

        let _second = tokio::time::timeout(Duration::from_secs(60), retry).await.unwrap().unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o660);
    }

    #[tokio::test]
    async fn limits_concurrent_connections() {
        let dir = temp_dir(0o750);
        let path = dir.path().join("s");
        let listener = listen(&path, 0o600, None).unwrap();

        let mut peers = Vec::new();
        for _ in 0..MAX_CONNECTIONS + 8 {
            peers.push(UnixStream::connect(&path).await.unwrap());
        }

        let open = Arc::new(AtomicUsize::new(0));
        let peak = Arc::new(AtomicUsize::new(0));

        let (accepted_tx, mut accepted) = mpsc::unbounded_channel();
        let peak_ref = Arc::clone(&peak);
        let handler = move |mut stream: UnixStream| {
            peak_ref.fetch_max(open.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            accepted_tx.send(()).unwrap();
            let open = Arc::clone(&open);
            async move {
                let _eof = tokio::io::AsyncReadExt::read_u8(&mut stream).await;
                open.fetch_sub(1, Ordering::SeqCst);
            }
        };

        let uid = nix::unistd::geteuid().as_raw();
        let server = tokio::spawn(serve(listener, vec![uid], "", handler));

        for _ in 0..MAX_CONNECTIONS {
            accepted.recv().await.unwrap();
        }

        drop(peers);
        for _ in 0..8 {
            accepted.recv().await.unwrap();
        }

        assert_eq!(peak.load(Ordering::SeqCst), MAX_CONNECTIONS);
        server.abort();
    }

    #[tokio::test]
    async fn matches_peer_by_uid() {
        let dir = temp_dir(0o750);
        let _listener = listen(&dir.path().join("s"), 0o600, None).unwrap();
        let client = UnixStream::connect(dir.path().join("s")).await.unwrap();
        let uid = nix::unistd::geteuid().as_raw();
        assert!(peer_is_one_of(&client, &[uid]));
        assert!(!peer_is_one_of(&client, &[uid + 1]));
    }
}
