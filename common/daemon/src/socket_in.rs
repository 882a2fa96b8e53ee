//! Opens the socket of an app in the folder of its pod, for whoever may: the supervisor itself, or the broker for a supervisor that is not
//! root.
//!
//! The app owns that folder. In place of its socket it could put a link to the socket of another pod, or to one of the node's own programs,
//! and whoever connects by the path would speak there in its own name. Two things keep that from happening, and either is enough: the file
//! system of the folder follows no links, and what is opened here is looked at first and then connected to by its descriptor, which no
//! renaming changes.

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

/// The folder of a pod's sockets. It is not kept: an open descriptor would outlive the pod, and hold its file system.
///
/// # Errors
/// [`Refusal::Absent`] if there is none.
pub fn open_dir(root: &Path, pod: &PodUid) -> Result<OwnedFd, BrokerError> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    open(root.join(pod.as_str()), flags, Mode::empty()).map_err(to_broker_error)
}

/// Whether the folder is on a file system as the carrier makes them: in memory, and nobody on this node follows a link in it.
#[must_use]
pub fn is_csi_volume(dir: BorrowedFd<'_>) -> bool {
    fstatfs(dir).is_ok_and(|stat| stat.f_type == TMPFS_MAGIC && stat.f_flags & ST_NOSYMFOLLOW != 0)
}

/// Connects to a socket on which an app is called, in this folder: [`find_in`] and [`connect_to`].
///
/// # Errors
/// Why there is no connection.
pub fn connect_in(dir: BorrowedFd<'_>, file: &SocketFile) -> Result<OwnedFd, BrokerError> {
    connect_to(find_in(dir, file)?.as_fd())
}

/// Finds a socket on which an app is called, in this folder. What was found stays the same, whatever the app does with the name.
///
/// # Errors
/// Why there is none.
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

/// Connects to a socket that was found. It never waits: an app whose queue is full is [`Refusal::Overloaded`]. The connection does not
/// block.
///
/// # Errors
/// Why there is no connection.
pub fn connect_to(path_fd: BorrowedFd<'_>) -> Result<OwnedFd, BrokerError> {
    let socket = unix_socket(SocketType::STREAM).map_err(to_broker_error)?;
    let address = SocketAddrUnix::new(format!("/proc/self/fd/{}", path_fd.as_raw_fd())).map_err(to_broker_error)?;
    connect(&socket, &address).map_err(to_broker_error)?;
    Ok(socket)
}

fn to_broker_error(error: Errno) -> BrokerError {
    match error {
        Errno::NOENT | Errno::CONNREFUSED => BrokerError::Absent,
        // What is mounted over the socket leads elsewhere as well.
        Errno::LOOP | Errno::XDEV => BrokerError::Symlink,
        Errno::PROTOTYPE => BrokerError::NotASocket,
        Errno::ACCESS | Errno::PERM => BrokerError::Denied,
        Errno::NOTDIR => BrokerError::UnmanagedDir,
        // Our own lack is over in a moment as well, and says nothing about the app.
        other if is_resource_exhausted(&other.into()) => BrokerError::Overloaded,
        other => {
            tracing::debug!(error = %other, "a socket of an app cannot be opened");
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
            let root = tempfile::tempdir().expect("a folder");
            std::fs::create_dir(root.path().join("pod-a")).expect("made");
            let dir = open_dir(root.path(), &PodUid::new("pod-a").expect("a uid")).expect("opened");
            Self { root, dir }
        }

        fn path(&self, name: &str) -> std::path::PathBuf {
            self.root.path().join("pod-a").join(name)
        }

        fn open(&self, name: &str) -> Result<OwnedFd, BrokerError> {
            connect_in(self.dir.as_fd(), &SocketFile::new(name).expect("a name"))
        }
    }

    #[test]
    fn connects_only_to_stream_sockets() {
        let pod = Pod::new();
        assert_eq!(pod.open("app.sock").err(), Some(BrokerError::Absent), "not there yet");
        let listener = UnixListener::bind(pod.path("app.sock")).expect("bound");
        let mut connection = UnixStream::from(pod.open("app.sock").expect("opened"));
        connection.write_all(b"hello").expect("written");
        let mut received = [0; 5];
        listener.accept().expect("a connection").0.read_exact(&mut received).expect("read");
        assert_eq!(&received, b"hello");

        symlink(pod.path("app.sock"), pod.path("link")).expect("made");
        symlink("app.sock", pod.path("near")).expect("made");
        File::create(pod.path("file")).expect("made");
        std::fs::create_dir(pod.path("dir")).expect("made");
        let _datagrams = UnixDatagram::bind(pod.path("datagrams")).expect("bound");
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
        assert_eq!(pod.open("app.sock").err(), Some(BrokerError::Absent), "left over by an app that has ended");
    }

    #[test]
    fn rejects_egress_socket() {
        let pod = Pod::new();
        let _listener = UnixListener::bind(pod.path("mesh.sock")).expect("bound");
        assert_eq!(pod.open("mesh.sock").err(), Some(BrokerError::Forbidden), "the caller would be taken for the app");
    }

    #[test]
    fn reports_full_backlog_as_overloaded() {
        let pod = Pod::new();
        let listener = Socket::new(Domain::UNIX, Type::STREAM, None).expect("a socket");
        listener.bind(&SockAddr::unix(pod.path("app.sock")).expect("short")).expect("bound");
        listener.listen(1).expect("listens");
        let queued: Vec<_> = std::iter::from_fn(|| pod.open("app.sock").ok()).take(100).collect();
        assert!((1..100).contains(&queued.len()), "{}", queued.len());
        assert_eq!(pod.open("app.sock").err(), Some(BrokerError::Overloaded));
    }

    #[test]
    fn rejects_unmanaged_directories() {
        let pod = Pod::new();
        assert!(!is_csi_volume(pod.dir.as_fd()));
        symlink("pod-a", pod.root.path().join("pod-b")).expect("made");
        let other = open_dir(pod.root.path(), &PodUid::new("pod-b").expect("a uid"));
        assert_eq!(other.err(), Some(BrokerError::UnmanagedDir), "the folder of a pod is no link");
    }
}
