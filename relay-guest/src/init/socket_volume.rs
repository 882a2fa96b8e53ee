//! The socket volume of a Kubernetes pod, which holds the app's sockets and the egress socket.
//!
//! Most servers create sockets that only their own user may connect to. The relay must get neither a capability nor a
//! group that the pod chooses, because under runc it sees the node's files. A thread of `nova-init`, the broker,
//! therefore connects on its behalf, to sockets in this one directory. See `relay::broker` for the protocol.
//!
//! The app controls every entry of the directory. An entry is opened without following symlinks and then used only
//! through its descriptor, so nothing here depends on the flags of the mount.

use std::convert::Infallible;
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::mpsc;

use nova_linux::files::remove_if_exists;
use nova_proto::guest::GuestConfig;
use nova_proto::uds::EGRESS_SOCKET;
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, fstat, openat2};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, listen, socket_with};
use rustix::process::{Gid, Uid};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, set_capabilities, set_thread_groups, set_thread_res_gid,
    set_thread_res_uid,
};

use super::mounts::mount_socket_dir;
use crate::relay::handover::{SocketVolumeFds, send_with_fds};
use crate::relay::link::BACKLOG;
use crate::sys::disable_fd_passing;

/// The directory admits only the pod's group, which a VM does not know yet when the socket is created.
const EGRESS_MODE: u32 = 0o666;

/// Connects to the app's sockets.
struct Broker {
    dir: File,
    egress_inode: u64,
}

/// Binds the egress socket in the volume at `path`, and starts the broker.
pub(super) fn prepare(path: &Path, config: &GuestConfig) -> io::Result<SocketVolumeFds> {
    // Sockets do not work across virtiofs, so a VM cannot use the node's volume.
    if config.is_vm() {
        mount_socket_dir(path, config.socket_gid)?;
    }
    start(path, config.relay_uid)
}

fn start(path: &Path, relay_uid: Option<u32>) -> io::Result<SocketVolumeFds> {
    // On a node, the volume outlives the sandbox. Neither unlink(2) nor bind(2) follows a symlink.
    let egress_path = path.join(EGRESS_SOCKET);
    remove_if_exists(&egress_path)?;
    let egress = UnixListener::bind(egress_path)?;
    listen(&egress, BACKLOG)?;

    let dir = File::open(path)?;
    let egress_file = open_socket(&dir, EGRESS_SOCKET.as_bytes())?;
    fs::set_permissions(descriptor_path(&egress_file), Permissions::from_mode(EGRESS_MODE))?;

    let broker = Broker { dir, egress_inode: fstat(&egress_file)?.st_ino };
    Ok(SocketVolumeFds { egress, broker: broker.spawn(relay_uid)? })
}

impl Broker {
    /// Starts the thread, and returns the relay's end of its channel.
    fn spawn(self, relay_uid: Option<u32>) -> io::Result<UnixStream> {
        let (channel, relay_end) = UnixStream::pair()?;
        let (started, outcome) = mpsc::channel();

        std::thread::Builder::new().name("broker".to_owned()).spawn(move || {
            let assumed = relay_uid.map_or(Ok(()), assume_user);
            if started.send(assumed).is_err() || assumed.is_err() {
                return;
            }

            let Err(error) = self.serve(&channel);
            if error.kind() != io::ErrorKind::UnexpectedEof {
                eprintln!("nova-init: stopped connecting to the app's sockets: {error}; replace the pod");
            }
        })?;

        outcome.recv().map_err(io::Error::other)??;
        Ok(relay_end)
    }

    /// Serves requests until the relay exits.
    fn serve(&self, mut channel: &UnixStream) -> io::Result<Infallible> {
        loop {
            let mut length = [0];
            channel.read_exact(&mut length)?;
            let mut name = vec![0; length[0].into()];
            channel.read_exact(&mut name)?;

            let sent = self.connect(&name).and_then(|socket| send_with_fds(channel, 0, &[socket.as_fd()]));
            if let Err(errno) = sent {
                channel.write_all(&[u8::try_from(errno.raw_os_error()).unwrap_or(u8::MAX)])?;
            }
        }
    }

    /// Returns a non-blocking connection. Fails with `EAGAIN` if the app's backlog is full.
    fn connect(&self, name: &[u8]) -> Result<OwnedFd, Errno> {
        let file = open_socket(&self.dir, name)?;

        // The app can rename or link the egress socket, and its callers could then make calls with its identity.
        if fstat(&file)?.st_ino == self.egress_inode {
            return Err(Errno::CONNREFUSED);
        }

        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        disable_fd_passing(socket.as_fd());
        connect(&socket, &SocketAddrUnix::new(descriptor_path(&file))?)?;
        Ok(socket)
    }
}

/// Gives this thread `id` as its effective user and group. Apps that authenticate clients with `SO_PEERCRED`
/// must not see root. The real and saved IDs stay, so the relay cannot signal the thread.
fn assume_user(id: u32) -> Result<(), Errno> {
    set_thread_groups(&[])?;
    set_thread_res_gid(None, Gid::from_raw(id), None)?;
    set_thread_res_uid(None, Uid::from_raw(id), None)?;

    // Descriptors in flight are limited per real UID, so root in any runc pod could exhaust ours. Either of these
    // capabilities lifts the limit (`too_many_unix_fds` in Linux), and some nodes lack the first.
    let unlimited_fds = CapabilitySet::SYS_RESOURCE | CapabilitySet::SYS_ADMIN;
    let kept = CapabilitySet::DAC_OVERRIDE | (unlimited_fds & capabilities(None)?.permitted);
    set_capabilities(None, CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() })
}

/// Opens a socket file below `dir` with `O_PATH`.
fn open_socket(dir: &File, name: &[u8]) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let file = openat2(dir, name, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), resolve)?;

    match FileType::from_raw_mode(fstat(&file)?.st_mode) {
        FileType::Socket => Ok(file),
        _ => Err(Errno::NOTSOCK),
    }
}

fn descriptor_path(file: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use rustix::net::sockopt::socket_peercred;
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    use super::*;
    use crate::relay::broker::BrokerClient;

    async fn error_of(client: &BrokerClient, name: &str) -> Option<Errno> {
        let error = client.connect(name).await.err()?;
        Some(Errno::from_io_error(&error).unwrap())
    }

    #[tokio::test]
    async fn broker_stays_in_volume() {
        let node = tempfile::tempdir().unwrap();
        let volume = node.path().join("volume");
        let victim = node.path().join("victim.sock");
        let _victim = UnixListener::bind(&victim).unwrap();
        fs::set_permissions(&victim, Permissions::from_mode(0o600)).unwrap();

        fs::create_dir(&volume).unwrap();
        symlink(&victim, volume.join(EGRESS_SOCKET)).unwrap();
        symlink(&victim, volume.join("link.sock")).unwrap();
        fs::write(volume.join("file"), "").unwrap();
        let _app = UnixListener::bind(volume.join("app.sock")).unwrap();

        let client = BrokerClient::new(start(&volume, None).unwrap().broker);
        assert_eq!(fs::metadata(&victim).unwrap().permissions().mode() & 0o777, 0o600);

        for (name, expected) in [
            ("link.sock", Some(Errno::LOOP)),
            ("../victim.sock", Some(Errno::XDEV)),
            (victim.to_str().unwrap(), Some(Errno::XDEV)),
            ("file", Some(Errno::NOTSOCK)),
            ("", Some(Errno::NOENT)),
            ("app.sock", None),
        ] {
            assert_eq!(error_of(&client, name).await, expected, "{name}");
        }
    }

    #[tokio::test]
    async fn broker_refuses_renamed_egress_socket() {
        let volume = tempfile::tempdir().unwrap();
        let SocketVolumeFds { egress: _egress, broker } = start(volume.path(), None).unwrap();
        let renamed = volume.path().join("app.sock");
        fs::rename(volume.path().join(EGRESS_SOCKET), &renamed).unwrap();

        UnixStream::connect(renamed).unwrap();
        assert_eq!(error_of(&BrokerClient::new(broker), "app.sock").await, Some(Errno::CONNREFUSED));
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn broker_connects_as_relay_user() {
        let volume = tempfile::tempdir().unwrap();
        let path = volume.path().join("app.sock");
        let app = UnixListener::bind(&path).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();

        let client = BrokerClient::new(start(volume.path(), Some(64001)).unwrap().broker);
        let _stream = client.connect("app.sock").await.unwrap();

        let peer = socket_peercred(app.accept().unwrap().0).unwrap();
        assert_eq!([peer.uid.as_raw(), peer.gid.as_raw()], [64001; 2]);
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn broker_survives_descriptors_in_flight() {
        const LIMIT: u64 = 200;

        // The broker inherits this real UID. Root's own count would affect other tests.
        set_thread_res_uid(Uid::from_raw(64002), None, None).unwrap();
        setrlimit(Resource::Nofile, Rlimit { current: Some(LIMIT), ..getrlimit(Resource::Nofile) }).unwrap();

        let (sender, _receiver) = UnixStream::pair().unwrap();
        let file = File::open("/dev/null").unwrap();
        for _ in 0..=LIMIT / 10 {
            send_with_fds(&sender, 0, &[file.as_fd(); 10]).unwrap();
        }

        let volume = tempfile::tempdir().unwrap();
        let _app = UnixListener::bind(volume.path().join("app.sock")).unwrap();
        let client = BrokerClient::new(start(volume.path(), Some(64001)).unwrap().broker);
        assert_eq!(error_of(&client, "app.sock").await, None);
    }
}
