//! Connects to an endpoint's app and maps connection failures to audit reasons.
//!
//! An app runs either in a guest, reached through [`nova_daemon::guest`], or directly on the node behind a Unix socket.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nova_audit::{DetailCode, Reason};
use nova_daemon::guest::{self, DialError, GuestAddress, GuestStream, Transport};
use nova_model::{Backend, PortTarget};
use nova_proto::broker::BrokerError;
use nova_proto::frame::Framing;
use nova_proto::framed::Channel;
use nova_proto::hello::{HelloKind, HelloStatus, TcpTarget};
use nova_proto::uds::SocketFile;

use crate::endpoint::EndpointSpec;
use crate::net::apps::AppSockets;

/// How long to wait for a node-local app whose accept backlog is full. Matches the time allowed for reaching a guest's
/// relay.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(8);

/// Opens connections to the apps on this node.
#[derive(Debug, Clone)]
pub struct AppConnector {
    /// Parent of the per-pod directories that hold the guests' Unix sockets.
    pub root: PathBuf,
    /// The vsock port that the relay listens on in every guest.
    pub guest_port: u32,
    /// Unix sockets of node-local apps.
    pub sockets: Arc<AppSockets>,
}

/// A failure to connect to an app.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The guest, or the app inside it, could not be reached.
    #[error(transparent)]
    Guest(#[from] DialError),
    #[error("failed to connect to the app's socket on the node: {}", .0.as_str())]
    Socket(BrokerError),
}

/// The cause of a failed health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HealthError {
    pub reason: Reason,
    /// Further detail and a suggested fix, or empty if there is none.
    pub remedy: &'static str,
}

impl From<Reason> for HealthError {
    fn from(reason: Reason) -> Self {
        Self { reason, remedy: "" }
    }
}

impl From<OpenError> for HealthError {
    fn from(error: OpenError) -> Self {
        let remedy = match &error {
            OpenError::Socket(broker_error) => broker_error.remedy(),
            OpenError::Guest(DialError::Status(HelloStatus::Denied)) => {
                "denied: the guest's relay lacks permission to open the socket; have the app set its mode to \
                 0660 after bind"
            }
            OpenError::Guest(DialError::WrongPeer(_)) => {
                "wrong_peer: the guest's socket is served by another user; set vmm_uid or relay_uid in the \
                 endpoint's backend to the uid of the VMM or the relay"
            }
            OpenError::Guest(DialError::Transport(error)) if error.kind() == ErrorKind::PermissionDenied => {
                "permission denied: give the supervisor's user write access to the socket in the pod's directory"
            }
            OpenError::Guest(_) => "",
        };
        Self { reason: audit_reason(&error).0, remedy }
    }
}

enum AppLocation<'a> {
    Guest(GuestAddress),
    Node(&'a SocketFile),
}

impl AppConnector {
    /// Connects to the app, or fails within 33 seconds. `target` and `client` apply only to apps in a guest.
    pub async fn open(
        &self,
        endpoint: &EndpointSpec,
        target: &PortTarget,
        client: Option<SocketAddr>,
    ) -> Result<GuestStream, OpenError> {
        self.connect(endpoint, target, client, BACKLOG_TIMEOUT).await
    }

    /// Like [`Self::open`], for health checks: fails immediately if the app's accept backlog is full.
    pub async fn probe(&self, endpoint: &EndpointSpec, target: &PortTarget) -> Result<GuestStream, OpenError> {
        self.connect(endpoint, target, None, Duration::ZERO).await
    }

    async fn connect(
        &self,
        endpoint: &EndpointSpec,
        target: &PortTarget,
        client: Option<SocketAddr>,
        timeout: Duration,
    ) -> Result<GuestStream, OpenError> {
        let address = match self.locate(endpoint) {
            AppLocation::Guest(address) => address,
            AppLocation::Node(file) => {
                let connected = self.sockets.connect(&endpoint.pod_uid, file, timeout).await;
                return connected.map(|stream| Channel::new(stream, Framing::Raw)).map_err(OpenError::Socket);
            }
        };

        let client = visible_client(client);
        let (kind, target) = match target {
            PortTarget::Tcp(port) => (HelloKind::Tcp, TcpTarget { port: *port, client }.to_string()),
            PortTarget::Socket(file) => (HelloKind::Socket, file.clone()),
        };
        Ok(guest::open(&address, endpoint.guest.boot_token, kind, target).await?)
    }

    /// Returns whether the endpoint's guest has exited. Always `false` for a node-local app, which may restart at any
    /// time.
    pub async fn is_gone(&self, endpoint: &EndpointSpec) -> bool {
        match self.locate(endpoint) {
            AppLocation::Guest(address) => guest::is_gone(&address).await,
            AppLocation::Node(_) => false,
        }
    }

    /// Returns whether the relay in the endpoint's guest accepts a connection. Always `true` for a node-local app.
    pub(crate) async fn is_relay_listening(&self, endpoint: &EndpointSpec) -> bool {
        match self.locate(endpoint) {
            AppLocation::Guest(address) => guest::connect(&address).await.is_ok(),
            AppLocation::Node(_) => true,
        }
    }

    fn locate<'a>(&self, endpoint: &'a EndpointSpec) -> AppLocation<'a> {
        let transport = match &endpoint.guest.backend {
            Backend::Vsock { cid } => Transport::Vsock { cid: *cid, framed: true },
            Backend::Hybrid { file, half_close, vmm_uid } => Transport::Hybrid {
                socket: self.root.join(endpoint.pod_uid.as_str()).join(file),
                vmm_uid: Some(vmm_uid.unwrap_or_else(|| nix::unistd::getuid().as_raw())),
                half_close: *half_close,
            },
            Backend::Direct { relay_uid } => Transport::Direct {
                dir: self.root.join(endpoint.pod_uid.as_str()),
                server_uid: Some(*relay_uid),
                framed: true,
            },
            Backend::Uds { file } => return AppLocation::Node(file),
        };
        AppLocation::Guest(GuestAddress { transport, port: self.guest_port })
    }
}

/// Returns the address of `client` that a relay is told, if any. A guest with capture shows it to the app.
pub(crate) fn visible_client(client: Option<SocketAddr>) -> Option<Ipv4Addr> {
    match client?.ip().to_canonical() {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}

/// Maps a connection error to its audit reason and detail.
pub(crate) fn audit_reason(error: &OpenError) -> (Reason, Option<DetailCode>) {
    match error {
        OpenError::Guest(DialError::WrongPeer(_)) => (Reason::GuestUnreachable, Some(DetailCode::WrongPeer)),
        OpenError::Guest(DialError::Transport(_) | DialError::Timeout) => (Reason::GuestUnreachable, None),
        OpenError::Guest(DialError::Status(_)) => (Reason::GuestRefused, None),
        OpenError::Socket(broker_error) => {
            let reason = match broker_error {
                // The app is healthy but overloaded.
                BrokerError::Overloaded => Reason::LimitConnections,
                // A failure of the node's broker, not of the app.
                BrokerError::Failed | BrokerError::Forbidden => Reason::GuestUnreachable,
                _ => Reason::GuestRefused,
            };
            (reason, Some(broker_detail(*broker_error)))
        }
    }
}

fn broker_detail(error: BrokerError) -> DetailCode {
    match error {
        BrokerError::Absent => DetailCode::Absent,
        BrokerError::Symlink => DetailCode::Symlink,
        BrokerError::NotASocket => DetailCode::NotASocket,
        BrokerError::Denied => DetailCode::Denied,
        BrokerError::Overloaded => DetailCode::Overloaded,
        BrokerError::UnmanagedDir => DetailCode::UnmanagedDirectory,
        BrokerError::Forbidden => DetailCode::Forbidden,
        BrokerError::Failed => DetailCode::BrokerFailed,
        BrokerError::DirFull => DetailCode::DirectoryFull,
    }
}
