//! Symlink-safe access to an app's socket in its pod directory. Used by the supervisor, or by the broker on behalf of
//! an unprivileged supervisor.
//!
//! The app owns that directory. It could replace its socket with a symlink to the socket of another pod or of a node
//! service, and a process that connected by path would then reach that socket with its own credentials. Two independent
//! defenses prevent this: the directory's file system is mounted `nosymfollow`, and the socket is opened with `O_PATH`,
//! checked, and then connected to through that descriptor, which a rename cannot redirect.

use std::ffi::c_long;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use nova_proto::broker::BrokerError;
use nova_proto::ids::PodUid;
use nova_proto::uds::SocketFile;
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, fstat, fstatfs, open, openat2};
use rustix::io::Errno;
use rustix::net::{SocketAddrUnix, SocketType, connect};

use crate::sys::{is_resource_exhausted, unix_socket};

/// `TMPFS_MAGIC` of `linux/magic.h`.
const TMPFS_MAGIC: c_long = 0x0102_1994;
/// `ST_NOSYMFOLLOW` of `linux/statfs.h`.
const ST_NOSYMFOLLOW: c_long = 0x2000;

/// Opens a pod's socket directory. Do not cache the descriptor: it would outlive the pod and pin its file system.
///
/// # Errors
/// Returns [`BrokerError::Absent`] if the directory does not exist.
pub fn open_dir(root: &Path, pod: &PodUid) -> Result<OwnedFd, BrokerError> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    open(root.join(pod.as_str()), flags, Mode::empty()).map_err(to_broker_error)
}

/// Returns `true` if `dir` is on a `nosymfollow` tmpfs, as the CSI driver creates them.
pub fn is_csi_volume(dir: BorrowedFd<'_>) -> bool {
    fstatfs(dir).is_ok_and(|stat| stat.f_type == TMPFS_MAGIC && stat.f_flags & ST_NOSYMFOLLOW != 0)
}

/// Connects to an app's socket in `dir`. Equivalent to [`find_in`] followed by [`connect_to`].
pub fn connect_in(dir: BorrowedFd<'_>, file: &SocketFile) -> Result<OwnedFd, BrokerError> {
    connect_to(find_in(dir, file)?.as_fd())
}

/// Opens an `O_PATH` descriptor for an app's socket in `dir`. It refers to the same inode even if the app replaces the
/// path.
///
/// # Errors
/// Fails if `file` is missing, a symlink, not a socket, or reserved for egress.
pub fn find_in(dir: BorrowedFd<'_>, file: &SocketFile) -> Result<OwnedFd, BrokerError> {
    if file.is_egress() {
        return Err(BrokerError::Forbidden);
    }

    let resolve_flags =
        ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
    let path_fd = openat2(dir, file.as_str(), OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve_flags);
    let path_fd = path_fd.map_err(to_broker_error)?;
    let kind = FileType::from_raw_mode(fstat(&path_fd).map_err(to_broker_error)?.st_mode);
    if kind == FileType::Socket { Ok(path_fd) } else { Err(BrokerError::NotASocket) }
}

/// Connects to a socket returned by [`find_in`] and returns a non-blocking stream.
///
/// # Errors
/// Never waits: returns [`BrokerError::Overloaded`] if the app's backlog is full.
pub fn connect_to(path_fd: BorrowedFd<'_>) -> Result<OwnedFd, BrokerError> {
    let socket = unix_socket(SocketType::STREAM).map_err(to_broker_error)?;
    let address = SocketAddrUnix::new(format!("/proc/self/fd/{}", path_fd.as_raw_fd())).map_err(to_broker_error)?;
    connect(&socket, &address).map_err(to_broker_error)?;
    Ok(socket)
}

fn to_broker_error(error: Errno) -> BrokerError {
    match error {
        Errno::NOENT | Errno::CONNREFUSED => BrokerError::Absent,
        // A mount over the socket redirects it just as a symlink does.
        Errno::LOOP | Errno::XDEV => BrokerError::Symlink,
        Errno::PROTOTYPE => BrokerError::NotASocket,
        Errno::ACCESS | Errno::PERM => BrokerError::Denied,
        Errno::NOTDIR => BrokerError::UnmanagedDir,
        // Our own resource exhaustion is also transient, and does not mean that the app is absent.
        other if is_resource_exhausted(&other.into()) => BrokerError::Overloaded,
        other => {
            tracing::debug!(error = %other, "failed to open an app's socket");
            BrokerError::Failed
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{Read, Write};
    use std::os::unix::fs::symlink;
    use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};

    use socket2::{Domain, SockAddr, Socket, Type};

    use super::*;

    struct Pod {
        root: tempfile::TempDir,
        dir: OwnedFd,
    }

    impl Pod {
        fn new() -> Self {
            let root = tempfile::tempdir().unwrap();
            std::fs::create_dir(root.path().join("pod-a")).unwrap();
            let dir = open_dir(root.path(), &PodUid::new("pod-a").unwrap()).unwrap();
            Self { root, dir }
        }

        fn path(&self, name: &str) -> std::path::PathBuf {
            self.root.path().join("pod-a").join(name)
        }

        fn open(&self, name: &str) -> Result<OwnedFd, BrokerError> {
            connect_in(self.dir.as_fd(), &SocketFile::new(name).unwrap())
        }
    }

    #[test]
    fn connects_only_to_stream_sockets() {
        let pod = Pod::new();
        assert_eq!(pod.open("app.sock").err(), Some(BrokerError::Absent), "not bound yet");
        let listener = UnixListener::bind(pod.path("app.sock")).unwrap();
        let mut connection = UnixStream::from(pod.open("app.sock").unwrap());
        connection.write_all(b"hello").unwrap();
        let mut received = [0; 5];
        listener.accept().unwrap().0.read_exact(&mut received).unwrap();
        assert_eq!(&received, b"hello");

        symlink(pod.path("app.sock"), pod.path("link")).unwrap();
        symlink("app.sock", pod.path("near")).unwrap();
        File::create(pod.path("file")).unwrap();
        std::fs::create_dir(pod.path("dir")).unwrap();
        let _datagrams = UnixDatagram::bind(pod.path("datagrams")).unwrap();
        for (name, expected) in [
            ("link", BrokerError::Symlink),
            ("near", BrokerError::Symlink),
            ("file", BrokerError::NotASocket),
            ("dir", BrokerError::NotASocket),
            ("datagrams", BrokerError::NotASocket),
        ] {
            assert_eq!(pod.open(name).err(), Some(expected), "{name}");
        }
        drop(listener);
        assert_eq!(pod.open("app.sock").err(), Some(BrokerError::Absent), "stale socket of an app that has exited");
    }

    #[test]
    fn rejects_egress_socket() {
        let pod = Pod::new();
        let _listener = UnixListener::bind(pod.path("mesh.sock")).unwrap();
        let error = pod.open("mesh.sock").err();
        assert_eq!(error, Some(BrokerError::Forbidden), "the caller would gain the app's identity");
    }

    #[test]
    fn reports_full_backlog_as_overloaded() {
        let pod = Pod::new();
        let listener = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
        listener.bind(&SockAddr::unix(pod.path("app.sock")).unwrap()).unwrap();
        listener.listen(1).unwrap();
        let queued: Vec<_> = std::iter::from_fn(|| pod.open("app.sock").ok()).take(100).collect();
        assert!((1..100).contains(&queued.len()), "{}", queued.len());
        assert_eq!(pod.open("app.sock").err(), Some(BrokerError::Overloaded));
    }

    #[test]
    fn rejects_unmanaged_directories() {
        let pod = Pod::new();
        assert!(!is_csi_volume(pod.dir.as_fd()));
        symlink("pod-a", pod.root.path().join("pod-b")).unwrap();
        let other = open_dir(pod.root.path(), &PodUid::new("pod-b").unwrap());
        assert_eq!(other.err(), Some(BrokerError::UnmanagedDir), "a pod directory must not be a symlink");
    }
}
