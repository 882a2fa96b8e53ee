//! Connects to a container over its direct link: the socket `<pod directory>/guest/<port>`.
//!
//! The container can write to that directory, and the relays of all pods have the same user. A symlink to another pod's
//! socket would therefore pass the check of the peer, so none is followed. A hard link cannot leave the container's
//! mount of the directory.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

use nova_proto::link::GUEST_SOCKET_DIR;
use rustix::fs::{CWD, FileType, Mode, OFlags, fstat, openat};

use super::server_uid::check_server;
use crate::net::unix::UnixStream;

/// Connects to `port` in the guest of the pod directory `dir`.
///
/// # Errors
/// Returns `InvalidInput` if the file is not a socket, `PermissionDenied` if `server_uid` does not serve it, and `EAGAIN`
/// if its backlog is full.
pub(super) async fn connect(dir: &Path, server_uid: Option<u32>, port: u32) -> io::Result<UnixStream> {
    let pod_dir = pin(CWD, dir)?;
    let socket_dir = pin(pod_dir, GUEST_SOCKET_DIR)?;
    let socket = pin(socket_dir, port.to_string())?;

    if !FileType::from_raw_mode(fstat(&socket)?.st_mode).is_socket() {
        let message = format!("{}/{GUEST_SOCKET_DIR}/{port} is a link or not a socket", dir.display());
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }

    let stream = UnixStream::connect(format!("/proc/self/fd/{}", socket.as_raw_fd())).await?;
    check_server(&stream, server_uid)?;
    Ok(stream)
}

/// Opens a directory entry itself, so that neither a symlink nor a later rename leads elsewhere.
fn pin(parent: impl AsFd, entry: impl AsRef<Path>) -> rustix::io::Result<OwnedFd> {
    openat(parent, entry.as_ref(), OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::IoSlice;
    use std::os::unix::fs::symlink;
    use std::os::unix::net::{UnixListener, UnixStream as StdUnixStream};

    use nix::errno::Errno;
    use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
    use nix::unistd::geteuid;
    use nova_proto::link::{GUEST_PORT, HOST_PORT};
    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::guest::{AcceptOutcome, PodListener, WrongPeerError};

    /// Creates a pod's directory, and returns its relay's listener.
    fn create_pod(dir: &Path) -> UnixListener {
        fs::create_dir_all(dir.join("host")).unwrap();
        fs::create_dir_all(dir.join("guest")).unwrap();

        let listener = UnixListener::bind(dir.join("guest/15080")).unwrap();
        listener.set_nonblocking(true).unwrap();
        listener
    }

    #[tokio::test]
    async fn ignores_symlink_to_other_pod() {
        for entry in ["pod/guest/15080", "pod/guest", "pod"] {
            let own = tempfile::tempdir().unwrap();
            let other = tempfile::tempdir().unwrap();
            let victim = create_pod(&other.path().join("pod"));

            let link = own.path().join(entry);
            fs::create_dir_all(link.parent().unwrap()).unwrap();
            symlink(other.path().join(entry), link).unwrap();

            connect(&own.path().join("pod"), None, GUEST_PORT).await.expect_err(entry);
            victim.accept().expect_err(entry);

            connect(&other.path().join("pod"), None, GUEST_PORT).await.unwrap();
            victim.accept().unwrap();
        }
    }

    #[tokio::test]
    async fn rejects_relay_of_other_user() {
        let pod = tempfile::tempdir().unwrap();
        let _relay = create_pod(pod.path());
        let own_uid = geteuid().as_raw();

        connect(pod.path(), Some(own_uid), GUEST_PORT).await.unwrap();

        let error = connect(pod.path(), Some(own_uid + 1), GUEST_PORT).await.unwrap_err();
        error.downcast::<WrongPeerError>().unwrap();
    }

    #[test]
    fn accepts_no_descriptors() {
        check_both_directions();
        nova_testkit::kernel::without_passrights(check_both_directions);
    }

    #[tokio::main(flavor = "current_thread")]
    async fn check_both_directions() {
        let pod = tempfile::tempdir().unwrap();
        let relay = create_pod(pod.path());

        let dialed = connect(pod.path(), None, GUEST_PORT).await.unwrap();
        assert_refuses_descriptor(dialed, &relay.accept().unwrap().0).await;

        let listener = PodListener::bind_direct(pod.path(), HOST_PORT, geteuid().as_raw()).unwrap();
        let guest = StdUnixStream::connect(listener.path()).unwrap();
        let AcceptOutcome::Guest(accepted) = listener.accept().await.unwrap() else { panic!("wrong peer") };
        assert_refuses_descriptor(UnixStream::new(accepted).unwrap(), &guest).await;
    }

    async fn assert_refuses_descriptor(mut host: UnixStream, guest: &StdUnixStream) {
        let rights = [ControlMessage::ScmRights(&[guest.as_raw_fd()])];

        match sendmsg::<()>(guest.as_raw_fd(), &[IoSlice::new(b"x")], &rights, MsgFlags::empty(), None) {
            Ok(_) => assert_eq!(host.read_u8().await.unwrap_err().kind(), io::ErrorKind::InvalidData),
            Err(error) => assert_eq!(error, Errno::EPERM),
        }
    }
}
