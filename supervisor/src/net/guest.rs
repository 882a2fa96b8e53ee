//! Where the app of an endpoint is, and what it means for a call when it cannot be reached: in a guest, to which [`nova_daemon::guest`] is the
//! link, or on the node itself, behind a socket of [`crate::net::apps`].

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::guest::{self, Address, DialError, GuestStream, Transport};
use nova_model::{Backend, PortTarget};
use nova_proto::broker::Refusal;
use nova_proto::framed::Channel;
use nova_proto::hello::{Kind, Status};
use nova_proto::uds::SocketFile;

use crate::endpoint::EndpointSpec;
use crate::net::apps::AppSockets;
use crate::reason::Reason;

/// How long a call waits for an app on the node whose queue is full: as long as it may take to reach the relay of a guest.
const PATIENCE: Duration = Duration::from_secs(8);

/// Where apps are, on this node.
#[derive(Debug, Clone)]
pub struct LinkPorts {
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
    Socket(Refusal),
}

/// Why an app is not well.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unwell {
    /// The reason.
    pub reason: Reason,
    /// What more is known of it, and what to do; empty if nothing is.
    pub remedy: &'static str,
}

impl From<Reason> for Unwell {
    fn from(reason: Reason) -> Self {
        Self { reason, remedy: "" }
    }
}

impl From<OpenError> for Unwell {
    fn from(error: OpenError) -> Self {
        let remedy = match &error {
            OpenError::Socket(refusal) => refusal.remedy(),
            OpenError::Guest(DialError::Status(Status::Denied)) => {
                "denied: the relay in the guest may not open it; let the app give its socket mode 0660 after bind"
            }
            _ if reason(&error).1 == "wrong_peer" => {
                "wrong_peer: another user serves the VM's socket; set vmm_uid in the endpoint's backend to the VMM's uid"
            }
            OpenError::Guest(DialError::Transport(error)) if error.kind() == ErrorKind::PermissionDenied => {
                "permission denied: let this supervisor's user write the socket in the pod's folder"
            }
            OpenError::Guest(_) => "",
        };
        Self { reason: reason(&error).0, remedy }
    }
}

/// Where an app is.
enum Place<'a> {
    Guest(Address),
    Node(&'a SocketFile),
}

impl LinkPorts {
    /// Opens a connection to the endpoint's app; in a guest, to `target`.
    ///
    /// # Errors
    /// [`OpenError`], after at most 33 seconds.
    pub async fn open(&self, endpoint: &EndpointSpec, target: &PortTarget) -> Result<GuestStream, OpenError> {
        self.reach(endpoint, target, PATIENCE).await
    }

    /// The same for a health check: that an app's queue is full is an answer, and nothing to wait for.
    ///
    /// # Errors
    /// [`OpenError`], after at most 33 seconds.
    pub async fn probe(&self, endpoint: &EndpointSpec, target: &PortTarget) -> Result<GuestStream, OpenError> {
        self.reach(endpoint, target, Duration::ZERO).await
    }

    async fn reach(
        &self,
        endpoint: &EndpointSpec,
        target: &PortTarget,
        patience: Duration,
    ) -> Result<GuestStream, OpenError> {
        let address = match self.place(endpoint) {
            Place::Guest(address) => address,
            Place::Node(file) => {
                let connected = self.sockets.connect(&endpoint.pod_uid, file, patience).await;
                return connected.map(|stream| Channel::new(stream, false)).map_err(OpenError::Socket);
            }
        };
        let (kind, target) = match target {
            PortTarget::Tcp(port) => (Kind::Tcp, port.to_string()),
            PortTarget::Socket(file) => (Kind::Socket, file.clone()),
        };
        Ok(guest::open(&address, endpoint.guest.boot_token, kind, target).await?)
    }

    /// Whether no guest is behind the endpoint's link. An app without a guest may start again at any time.
    pub async fn is_gone(&self, endpoint: &EndpointSpec) -> bool {
        match self.place(endpoint) {
            Place::Guest(address) => guest::is_gone(&address).await,
            Place::Node(_) => false,
        }
    }

    fn place<'a>(&self, endpoint: &'a EndpointSpec) -> Place<'a> {
        let transport = match &endpoint.guest.backend {
            Backend::Vsock { cid } => Transport::Vsock(*cid),
            Backend::Hybrid { file, half_close, vmm_uid } => Transport::Hybrid {
                socket: self.root.join(endpoint.pod_uid.as_str()).join(file),
                vmm_uid: Some(vmm_uid.unwrap_or_else(|| nix::unistd::getuid().as_raw())),
                half_close: *half_close,
            },
            Backend::Uds { file } => return Place::Node(file),
        };
        Place::Guest(Address { transport, port: self.guest_port })
    }
}

/// The reason for the audit record, and its detail.
#[must_use]
pub fn reason(error: &OpenError) -> (Reason, &'static str) {
    match error {
        // The kernel's own EACCES has an OS error code; the check of the VMM's uid has none.
        OpenError::Guest(DialError::Transport(error))
            if error.kind() == std::io::ErrorKind::PermissionDenied && error.raw_os_error().is_none() =>
        {
            (Reason::GuestUnreachable, "wrong_peer")
        }
        OpenError::Guest(DialError::Transport(_) | DialError::Timeout) => (Reason::GuestUnreachable, ""),
        OpenError::Guest(DialError::Status(_)) => (Reason::GuestRefused, ""),
        OpenError::Socket(refusal) => {
            let reason = match refusal {
                // The app is well, and has more to do than it can.
                Refusal::Overloaded => Reason::LimitConnections,
                // Not the app's fault: this node's own part does not work.
                Refusal::Failed | Refusal::Forbidden => Reason::GuestUnreachable,
                _ => Reason::GuestRefused,
            };
            (reason, refusal.as_str())
        }
    }
}
