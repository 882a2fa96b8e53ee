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

use nova_proto::broker::Refusal;
use nova_proto::ids::PodUid;
use nova_proto::uds::SocketFile;
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, fstat, fstatfs, open, openat2};
use rustix::io::Errno;
use rustix::net::{SocketAddrUnix, SocketType, connect};

use crate::sys::{is_a_lack, unix_socket};

/// `TMPFS_MAGIC` of `linux/magic.h`.
const TMPFS: c_long = 0x0102_1994;
/// `ST_NOSYMFOLLOW` of `linux/statfs.h`.
const NOSYMFOLLOW: c_long = 0x2000;

/// The folder of a pod's sockets. It is not kept: an open descriptor would outlive the pod, and hold its file system.
///
/// # Errors
/// [`Refusal::Absent`] if there is none.
pub fn folder(root: &Path, pod: &PodUid) -> Result<OwnedFd, Refusal> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    open(root.join(pod.as_str()), flags, Mode::empty()).map_err(refusal)
}

/// Whether the folder is on a file system as the carrier makes them: in memory, and nobody on this node follows a link in it.
#[must_use]
pub fn is_carrier(folder: BorrowedFd<'_>) -> bool {
    fstatfs(folder).is_ok_and(|found| found.f_type == TMPFS && found.f_flags & NOSYMFOLLOW != 0)
}

/// Connects to a socket on which an app is called, in this folder: [`find_in`] and [`connect_to`].
///
/// # Errors
/// Why there is no connection.
pub fn open_in(folder: BorrowedFd<'_>, file: &SocketFile) -> Result<OwnedFd, Refusal> {
    connect_to(find_in(folder, file)?.as_fd())
}

/// Finds a socket on which an app is called, in this folder. What was found stays the same, whatever the app does with the name.
///
/// # Errors
/// Why there is none.
pub fn find_in(folder: BorrowedFd<'_>, file: &SocketFile) -> Result<OwnedFd, Refusal> {
    if file.is_to_call() {
        return Err(Refusal::Forbidden);
    }
    let nowhere_else =
        ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
    let found = openat2(folder, file.as_str(), OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), nowhere_else);
    let found = found.map_err(refusal)?;
    let kind = FileType::from_raw_mode(fstat(&found).map_err(refusal)?.st_mode);
    if kind == FileType::Socket { Ok(found) } else { Err(Refusal::NotASocket) }
}

/// Connects to a socket that was found. It never waits: an app whose queue is full is [`Refusal::Overloaded`]. The connection does not
/// block.
///
/// # Errors
/// Why there is no connection.
pub fn connect_to(found: BorrowedFd<'_>) -> Result<OwnedFd, Refusal> {
    let socket = unix_socket(SocketType::STREAM).map_err(refusal)?;
    let address = SocketAddrUnix::new(format!("/proc/self/fd/{}", found.as_raw_fd())).map_err(refusal)?;
    connect(&socket, &address).map_err(refusal)?;
    Ok(socket)
}

fn refusal(error: Errno) -> Refusal {
    match error {
        Errno::NOENT | Errno::CONNREFUSED => Refusal::Absent,
        // What is mounted over the socket leads elsewhere as well.
        Errno::LOOP | Errno::XDEV => Refusal::Link,
        Errno::PROTOTYPE => Refusal::NotASocket,
        Errno::ACCESS | Errno::PERM => Refusal::Denied,
        Errno::NOTDIR => Refusal::NotOurs,
        // Our own lack is over in a moment as well, and says nothing about the app.
        other if is_a_lack(&other.into()) => Refusal::Overloaded,
        other => {
            tracing::debug!(error = %other, "a socket of an app cannot be opened");
            Refusal::Failed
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
        folder: OwnedFd,
    }

    impl Pod {
        fn new() -> Self {
            let root = tempfile::tempdir().expect("a folder");
            std::fs::create_dir(root.path().join("pod-a")).expect("made");
            let folder = folder(root.path(), &PodUid::new("pod-a").expect("a uid")).expect("opened");
            Self { root, folder }
        }

        fn path(&self, name: &str) -> std::path::PathBuf {
            self.root.path().join("pod-a").join(name)
        }

        fn open(&self, name: &str) -> Result<OwnedFd, Refusal> {
            open_in(self.folder.as_fd(), &SocketFile::new(name).expect("a name"))
        }
    }

    #[test]
    fn a_socket_is_opened_and_all_else_says_what_it_is() {
        let pod = Pod::new();
        assert_eq!(pod.open("app.sock").err(), Some(Refusal::Absent), "not there yet");
        let listener = UnixListener::bind(pod.path("app.sock")).expect("bound");
        let mut connection = UnixStream::from(pod.open("app.sock").expect("opened"));
        connection.write_all(b"hello").expect("written");
        let mut heard = [0; 5];
        listener.accept().expect("a connection").0.read_exact(&mut heard).expect("read");
        assert_eq!(&heard, b"hello");

        symlink(pod.path("app.sock"), pod.path("link")).expect("made");
        symlink("app.sock", pod.path("near")).expect("made");
        File::create(pod.path("file")).expect("made");
        std::fs::create_dir(pod.path("dir")).expect("made");
        let _datagrams = UnixDatagram::bind(pod.path("datagrams")).expect("bound");
        for (name, refusal) in [
            ("link", Refusal::Link),
            ("near", Refusal::Link),
            ("file", Refusal::NotASocket),
            ("dir", Refusal::NotASocket),
            ("datagrams", Refusal::NotASocket),
        ] {
            assert_eq!(pod.open(name).err(), Some(refusal), "{name}");
        }
        drop(listener);
        assert_eq!(pod.open("app.sock").err(), Some(Refusal::Absent), "left over by an app that has ended");
    }

    #[test]
    fn nobody_calls_where_the_app_calls_out() {
        let pod = Pod::new();
        let _listener = UnixListener::bind(pod.path("mesh.sock")).expect("bound");
        assert_eq!(pod.open("mesh.sock").err(), Some(Refusal::Forbidden), "the caller would be taken for the app");
    }

    #[test]
    fn a_full_queue_is_no_absence() {
        let pod = Pod::new();
        let listener = Socket::new(Domain::UNIX, Type::STREAM, None).expect("a socket");
        listener.bind(&SockAddr::unix(pod.path("app.sock")).expect("short")).expect("bound");
        listener.listen(1).expect("listens");
        let waiting: Vec<_> = std::iter::from_fn(|| pod.open("app.sock").ok()).take(100).collect();
        assert!((1..100).contains(&waiting.len()), "{}", waiting.len());
        assert_eq!(pod.open("app.sock").err(), Some(Refusal::Overloaded));
    }

    #[test]
    fn a_folder_that_follows_links_is_not_the_carriers() {
        let pod = Pod::new();
        assert!(!is_carrier(pod.folder.as_fd()));
        symlink("pod-a", pod.root.path().join("pod-b")).expect("made");
        let other = folder(pod.root.path(), &PodUid::new("pod-b").expect("a uid"));
        assert_eq!(other.err(), Some(Refusal::NotOurs), "the folder of a pod is no link");
    }
}
