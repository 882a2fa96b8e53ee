//! Why a dial failed.

use std::io;
use std::net::{IpAddr, SocketAddr};

pub use crate::limits::circuit_breaker::DialFailure;
use crate::net::outbound::ConnectError;
use crate::net::ssrf_guard::ForbiddenReason;
use crate::reason::Reason;

/// The workload's address is not usable here: its route is gone, or it belongs to another node by now.
const NO_SOURCE_ADDRESS: &str = "no_source_address";

impl DialFailure {
    pub(super) const fn new(reason: Reason) -> Self {
        Self { reason, detail: "", addr: None }
    }

    pub(super) const fn for_addr(reason: Reason, addr: SocketAddr) -> Self {
        Self { reason, detail: "", addr: Some(addr) }
    }

    pub(super) const fn with_detail(self, detail: &'static str) -> Self {
        Self { detail, ..self }
    }

    pub(super) const fn from_detail(reason: Reason, detail: &'static str) -> Self {
        Self { reason, detail, addr: None }
    }

    /// An address that may not be dialled.
    pub(super) fn forbidden(reason: ForbiddenReason, address: IpAddr, port: u16) -> Self {
        let addr = Some(SocketAddr::new(address, port));
        Self { reason: Reason::AddressForbidden, detail: reason.as_str(), addr }
    }

    pub(super) fn from_connect_error(error: &ConnectError, addr: SocketAddr) -> Self {
        tracing::debug!(%addr, %error, "dial failed");
        match error {
            ConnectError::TimedOut => Self::for_addr(Reason::UpstreamTimeout, addr),
            ConnectError::PortsExhausted => Self::for_addr(Reason::LimitPorts, addr),
            // A reset comes from a destination that is there. Where nobody listens the kernel refuses.
            ConnectError::Failed(error) if error.kind() == io::ErrorKind::ConnectionReset => {
                Self::for_addr(Reason::UpstreamClosed, addr)
            }
            ConnectError::Source(_) => Self { detail: NO_SOURCE_ADDRESS, ..Self::for_addr(Reason::UpstreamRefused, addr) },
            ConnectError::Failed(_) => Self::for_addr(Reason::UpstreamRefused, addr),
        }
    }

    /// Whether the failure says that the destination does not answer, whoever dials it.
    pub(super) fn is_destination_down(self) -> bool {
        matches!(self.reason, Reason::ResolveFailed | Reason::UpstreamRefused | Reason::UpstreamTimeout)
    }

    /// Whether another address of the same name may do better. A wrong certificate is reported instead: the server
    /// there is not the right one.
    pub(super) fn is_address_specific(self) -> bool {
        matches!(
            self.reason,
            Reason::UpstreamRefused | Reason::UpstreamTimeout | Reason::UpstreamClosed | Reason::LimitPorts
        )
    }
}
