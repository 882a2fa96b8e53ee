//! The socket broker, which opens sockets in pod directories for unprivileged supervisors. The protocol is
//! [`nova_proto::broker`].
//!
//! ```text
//! supervisor --request--> serve: check peer UID --> Broker::handle: check that the directory is a driver volume
//!                                                     dial     connect without following symlinks, pass the descriptor
//!                                                     listen   bind once, pass the same listener to every requester
//! ```
//!
//! Unix sockets have no `SO_REUSEPORT`, so two supervisors can accept on one path only by sharing a listener. The
//! broker keeps the listener open while it is being requested, so clients wait in its backlog when no supervisor is
//! running.
//!
//! The broker keeps no state across restarts. Supervisors keep accepting on the listeners they hold and repeat their
//! requests every few seconds. A new broker then rebinds the path and hands out the new listener, and the supervisors
//! finish serving the old one's backlog.

mod client_ids;
mod listeners;
mod serve;
mod socket;
mod socket_file;

use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;

use clap::Args;
use nova_daemon::net::pod_socket;
use nova_proto::broker::{BrokerError, BrokerOperation, BrokerRequest};
use nova_proto::ids::PodUid;

pub use self::client_ids::ClientIds;
use self::client_ids::RESERVED_ID;
use self::listeners::Listeners;
pub use self::serve::serve;
pub use self::socket::BrokerSocket;

/// Options for the socket broker.
#[derive(Debug, Clone, Args)]
pub struct BrokerOptions {
    /// Run the broker for unprivileged supervisors on this Unix socket
    #[arg(long, value_name = "PATH", requires = "supervisor_uid")]
    pub broker_socket: Option<PathBuf>,
    /// UID allowed to use the broker (may be repeated)
    #[arg(long, value_name = "UID", requires = "broker_socket")]
    pub supervisor_uid: Vec<u32>,
    /// Group allowed to connect to the broker [default: root only]
    #[arg(long, value_name = "GID", requires = "broker_socket")]
    pub supervisor_gid: Option<u32>,
    /// Peer UID that apps see for all clients; must be unused
    #[arg(long, value_name = "UID", requires = "broker_socket", default_value_t = RESERVED_ID)]
    pub client_uid: u32,
    /// Peer GID that apps see for all clients; must be unused
    #[arg(long, value_name = "GID", requires = "broker_socket", default_value_t = RESERVED_ID)]
    pub client_gid: u32,
}

/// Handles socket requests from supervisors.
#[derive(Debug)]
pub struct Broker {
    root: PathBuf,
    supervisors: Vec<u32>,
    client: ClientIds,
    listeners: Listeners,
}

impl Broker {
    /// Creates a broker for the pod directories under `root`. Only the UIDs in `supervisors` may send requests. Apps
    /// see its connections as coming from `client`.
    pub fn new(root: PathBuf, supervisors: Vec<u32>, client: ClientIds) -> Self {
        Self { root, supervisors, client, listeners: Listeners::default() }
    }

    /// Opens the requested socket without blocking.
    ///
    /// # Errors
    /// Fails if the file name is not allowed, the directory is not a driver volume, or the socket cannot be opened.
    pub fn handle(&self, request: &BrokerRequest) -> Result<OwnedFd, BrokerError> {
        let BrokerRequest { operation, pod, file } = request;
        // For dial requests, `find_in` rejects forbidden names.
        if *operation == BrokerOperation::Listen && !file.is_egress() {
            return Err(BrokerError::Forbidden);
        }

        let dir = pod_socket::open_dir(&self.root, pod)?;
        if !pod_socket::is_csi_volume(dir.as_fd()) {
            return Err(BrokerError::UnmanagedDir);
        }

        match operation {
            BrokerOperation::Dial => {
                let socket_fd = pod_socket::find_in(dir.as_fd(), file)?;
                // An app could rename its egress socket to the ingress name. Clients would then make outbound calls
                // with its identity, possibly in a loop.
                if self.listeners.is_broker_socket(pod, socket_fd.as_fd()) {
                    return Err(BrokerError::NotASocket);
                }

                self.client.run(|| pod_socket::connect_to(socket_fd.as_fd())).unwrap_or_else(|error| {
                    tracing::warn!(%error, "failed to switch to --client-uid and --client-gid");
                    Err(BrokerError::Failed)
                })
            }
            BrokerOperation::Listen => self.listeners.get_or_bind(dir.as_fd(), pod, file),
        }
    }

    /// Closes a pod's listeners. Call this before unmounting its directory, which they keep busy.
    pub fn release_pod(&self, pod: &PodUid) {
        self.listeners.release_pod(pod);
    }
}
