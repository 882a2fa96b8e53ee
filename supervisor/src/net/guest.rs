//! Where the app of an endpoint is, and what it means for a call when it cannot be reached: in a guest, to which [`nova_daemon::guest`] is the
//! link, or on the node itself, behind a socket of [`crate::net::apps`].

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::guest::{self, GuestAddress, DialError, GuestStream, Transport};
use nova_model::{Backend, PortTarget};
use nova_proto::broker::BrokerError;
use nova_proto::framed::Channel;
use nova_proto::hello::{HelloKind, HelloStatus};
use nova_proto::uds::SocketFile;

use crate::endpoint::EndpointSpec;
use crate::net::apps::AppSockets;
use crate::reason::Reason;

/// How long a call waits for an app on the node whose queue is full: as long as it may take to reach the relay of a guest.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(8);

/// Where apps are, on this node.
#[derive(Debug, Clone)]
pub struct AppConnector {
    /// Folder of the per-pod folders with hybrid sockets.
    pub root: PathBuf,
    /// Port of the relay in every guest.
    pub guest_port: u32,
    /// The sockets of apps without a guest.
    pub sockets: Arc<AppSockets>,
}

/// Why an app could not be reached.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Its guest, or the app in it, does not answer.
    #[error(transparent)]
    Guest(#[from] DialError),
    /// Its socket on the node cannot be opened.
    #[error("the app's socket on the node: {}", .0.as_str())]
    Socket(BrokerError),
}

/// Why an app is not well.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HealthFailure {
    /// The reason.
    pub reason: Reason,
    /// What more is known of it, and what to do; empty if nothing is.
    pub remedy: &'static str,
}

impl From<Reason> for HealthFailure {
    fn from(reason: Reason) -> Self {
        Self { reason, remedy: "" }
    }
}

impl From<OpenError> for HealthFailure {
    fn from(error: OpenError) -> Self {
        let remedy = match &error {
            OpenError::Socket(broker_error) => broker_error.remedy(),
            OpenError::Guest(DialError::Status(HelloStatus::Denied)) => {
                "denied: the relay in the guest may not open it; let the app give its socket mode 0660 after bind"
            }
            _ if audit_reason(&error).1 == "wrong_peer" => {
                "wrong_peer: another user serves the VM's socket; set vmm_uid in the endpoint's backend to the VMM's uid"
            }
            OpenError::Guest(DialError::Transport(error)) if error.kind() == ErrorKind::PermissionDenied => {
                "permission denied: let this supervisor's user write the socket in the pod's folder"
            }
            OpenError::Guest(_) => "",
        };
        Self { reason: audit_reason(&error).0, remedy }
    }
}

/// Where an app is.
enum AppLocation<'a> {
    Guest(GuestAddress),
    Node(&'a SocketFile),
}

impl AppConnector {
    /// Opens a connection to the endpoint's app; in a guest, to `target`.
    ///
    /// # Errors
    /// [`OpenError`], after at most 33 seconds.
    pub async fn open(&self, endpoint: &EndpointSpec, target: &PortTarget) -> Result<GuestStream, OpenError> {
        self.connect(endpoint, target, BACKLOG_TIMEOUT).await
    }

    /// The same for a health check: that an app's queue is full is an answer, and nothing to wait for.
    ///
    /// # Errors
    /// [`OpenError`], after at most 33 seconds.
    pub async fn probe(&self, endpoint: &EndpointSpec, target: &PortTarget) -> Result<GuestStream, OpenError> {
        self.connect(endpoint, target, Duration::ZERO).await
    }

    async fn connect(
        &self,
        endpoint: &EndpointSpec,
        target: &PortTarget,
        timeout: Duration,
    ) -> Result<GuestStream, OpenError> {
        let address = match self.locate(endpoint) {
            AppLocation::Guest(address) => address,
            AppLocation::Node(file) => {
                let connected = self.sockets.connect(&endpoint.pod_uid, file, timeout).await;
                return connected.map(|stream| Channel::new(stream, false)).map_err(OpenError::Socket);
            }
        };
        let (kind, target) = match target {
            PortTarget::Tcp(port) => (HelloKind::Tcp, port.to_string()),
            PortTarget::Socket(file) => (HelloKind::Socket, file.clone()),
        };
        Ok(guest::open(&address, endpoint.guest.boot_token, kind, target).await?)
    }

    /// Whether no guest is behind the endpoint's link. An app without a guest may start again at any time.
    pub async fn is_gone(&self, endpoint: &EndpointSpec) -> bool {
        match self.locate(endpoint) {
            AppLocation::Guest(address) => guest::is_gone(&address).await,
            AppLocation::Node(_) => false,
        }
    }

    fn locate<'a>(&self, endpoint: &'a EndpointSpec) -> AppLocation<'a> {
        let transport = match &endpoint.guest.backend {
            Backend::Vsock { cid } => Transport::Vsock(*cid),
            Backend::Hybrid { file, half_close, vmm_uid } => Transport::Hybrid {
                socket: self.root.join(endpoint.pod_uid.as_str()).join(file),
                vmm_uid: Some(vmm_uid.unwrap_or_else(|| nix::unistd::getuid().as_raw())),
                half_close: *half_close,
            },
            Backend::Uds { file } => return AppLocation::Node(file),
        };
        AppLocation::Guest(GuestAddress { transport, port: self.guest_port })
    }
}

/// The reason for the audit record, and its detail.
#[must_use]
pub fn audit_reason(error: &OpenError) -> (Reason, &'static str) {
    match error {
        // The kernel's own EACCES has an OS error code; the check of the VMM's uid has none.
        OpenError::Guest(DialError::Transport(error))
            if error.kind() == std::io::ErrorKind::PermissionDenied && error.raw_os_error().is_none() =>
        {
            (Reason::GuestUnreachable, "wrong_peer")
        }
        OpenError::Guest(DialError::Transport(_) | DialError::Timeout) => (Reason::GuestUnreachable, ""),
        OpenError::Guest(DialError::Status(_)) => (Reason::GuestRefused, ""),
        OpenError::Socket(broker_error) => {
            let reason = match broker_error {
                // The app is well, and has more to do than it can.
                BrokerError::Overloaded => Reason::LimitConnections,
                // Not the app's fault: this node's own part does not work.
                BrokerError::Failed | BrokerError::Forbidden => Reason::GuestUnreachable,
                _ => Reason::GuestRefused,
            };
            (reason, broker_error.as_str())
        }
    }
}
