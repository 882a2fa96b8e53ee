//! Constructors and classification for dial failures.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};

use nova_audit::Reason;
use nova_model::ssrf_guard::ForbiddenReason;

use crate::cause::log_cause;
pub use crate::limits::addresses::UpstreamDialError;
use crate::net::dns::LookupError;
use crate::net::outbound::ConnectError;

/// Audit detail for a workload address that cannot be used as the source, because its route is gone or it has moved to
/// another node.
const NO_SOURCE_ADDRESS: &str = "no_source_address";
/// Audit detail for a workload that the replica table lists without an address.
pub(super) const NO_READY_REPLICA: &str = "no_ready_replica";

impl UpstreamDialError {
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

    /// Creates the failure for an address blocked by the SSRF guard.
    pub(super) fn forbidden(reason: ForbiddenReason, address: IpAddr, port: u16) -> Self {
        Self::for_addr(Reason::AddressForbidden, SocketAddr::new(address, port)).with_detail(reason.as_str())
    }

    pub(super) fn from_connect_error(error: &ConnectError, addr: SocketAddr) -> Self {
        log_cause!(error, %addr, "dial failed");
        let (reason, detail) = match error {
            ConnectError::TimedOut => (Reason::UpstreamTimeout, ""),
            ConnectError::PortsExhausted => (Reason::LimitPorts, ""),
            // A reset means that the destination is up. A port without a listener gives `ECONNREFUSED` instead.
            ConnectError::Failed(error) if error.kind() == ErrorKind::ConnectionReset => (Reason::UpstreamClosed, ""),
            ConnectError::Source(_) => (Reason::UpstreamRefused, NO_SOURCE_ADDRESS),
            ConnectError::Failed(_) => (Reason::UpstreamRefused, ""),
        };
        Self::for_addr(reason, addr).with_detail(detail)
    }

    /// Returns whether the destination itself is unreachable, which counts against its circuit breaker.
    pub(super) fn is_destination_down(self) -> bool {
        matches!(self.reason, Reason::ResolveFailed | Reason::UpstreamRefused | Reason::UpstreamTimeout)
    }

    /// Returns whether another address of the same host might succeed. That includes a wrong certificate, because the
    /// next address must pass the same verification.
    pub(super) fn is_address_specific(self) -> bool {
        use Reason::{
            CalleeUnavailable, UpstreamClosed, UpstreamIdentity, UpstreamMalformed, UpstreamRefused, UpstreamTimeout,
        };
        self.addr.is_some()
            && matches!(
                self.reason,
                UpstreamRefused
                    | UpstreamTimeout
                    | UpstreamClosed
                    | UpstreamIdentity
                    | UpstreamMalformed
                    | CalleeUnavailable
            )
    }

    /// Returns whether a failed resolution shows that the host has no usable address, as opposed to leaving it unknown.
    pub(super) fn means_no_address(self) -> bool {
        let details = [NO_READY_REPLICA, LookupError::NoName.as_str(), LookupError::NoAddress.as_str()];
        self.reason == Reason::AddressForbidden || details.contains(&self.detail)
    }
}
