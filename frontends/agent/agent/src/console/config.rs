//! The monitor's configuration, and connections to its guest.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use nova_daemon::guest::{DialError, GuestStream, open};
use nova_daemon::net::pod_socket::{find_in, open_dir};
use nova_kata::shim::GuestLocation;
use nova_proto::hello::HelloKind;
use nova_proto::ids::{BootToken, PodUid};
use nova_proto::link::CONSOLE_PORT;
use nova_proto::uds::SocketFile;
use serde::{Deserialize, Serialize};

/// Name of the agent's hidden subcommand, which takes the path of a [`MonitorConfig`].
pub(crate) const SUBCOMMAND: &str = "monitor";

/// The monitor's input, passed as a JSON file with mode 0600.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct MonitorConfig {
    /// The guest's address.
    pub(crate) guest: GuestAddress,
    pub(crate) console_token: [u8; 16],
    /// The container's persistent directory, `<state dir>/containers/<pod>`. Receives the log, the status and the
    /// socket for clients.
    pub(crate) dir: PathBuf,
    /// Whether to start the container only once a client has attached.
    pub(crate) wait_for_attach: bool,
    /// Whether the guest has its own kernel, whose clock must follow the host's.
    pub(crate) has_clock: bool,
    pub(crate) tty: bool,
    pub(crate) stdin: bool,
    pub(crate) time_limit: Option<TimeLimit>,
}

/// The time after which the monitor stops the main process.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct TimeLimit {
    pub(crate) duration: Duration,
    pub(crate) stop_signal: u8,
    /// Time between the stop signal and `SIGKILL`.
    pub(crate) stop_timeout: Duration,
}

/// The address of a guest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum GuestAddress {
    /// `<guest root>/<pod>/<file>`, which appears once the guest has booted. Symlinks must not be followed.
    Hybrid { guest_root: PathBuf, pod_uid: String, file: String },
    /// The directory of a pod that has a direct link.
    Direct(PathBuf),
    /// A CID on kernel vsock.
    Vsock(u32),
}

impl MonitorConfig {
    /// Opens a console session.
    pub(super) async fn open_console(&self) -> Result<GuestStream, DialError> {
        self.guest.open(CONSOLE_PORT, BootToken(self.console_token), HelloKind::Console).await
    }
}

impl GuestAddress {
    /// Opens a connection to `port` in the guest.
    pub(crate) async fn open(&self, port: u32, token: BootToken, kind: HelloKind) -> Result<GuestStream, DialError> {
        let Some((location, _socket_fd)) = self.resolve() else {
            return Err(DialError::Transport(std::io::ErrorKind::NotFound.into()));
        };
        open(&location.port(port), token, kind, String::new()).await
    }

    /// Resolves the address without following symlinks.
    ///
    /// The supervisor and the VMM can write to the socket's directory, and a planted symlink could redirect the agent
    /// to privileged sockets. The result is valid while the returned descriptor stays open.
    fn resolve(&self) -> Option<(GuestLocation, Option<OwnedFd>)> {
        match self {
            Self::Vsock(cid) => Some((GuestLocation::Vsock { cid: *cid }, None)),
            Self::Direct(dir) => Some((GuestLocation::Direct { dir: dir.clone() }, None)),
            Self::Hybrid { guest_root, pod_uid, file } => {
                let pod_uid = PodUid::new(pod_uid).ok()?;
                let dir = open_dir(guest_root, &pod_uid).ok()?;
                let file = SocketFile::new(file).ok()?;
                let socket_fd = find_in(dir.as_fd(), &file).ok()?;

                let socket = format!("/proc/self/fd/{}", socket_fd.as_raw_fd()).into();
                Some((GuestLocation::Hybrid { socket }, Some(socket_fd)))
            }
        }
    }
}
