//! Constructors and classification for dial failures.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};

use nova_audit::{DetailCode, Reason};
use nova_model::ssrf_guard::ForbiddenReason;

use crate::cause::log_cause;
pub use crate::limits::addresses::UpstreamDialError;
use crate::net::outbound::ConnectError;

impl UpstreamDialError {
    pub(super) const fn new(reason: Reason) -> Self {
        Self { reason, detail: None, addr: None }
    }

    pub(super) const fn for_addr(reason: Reason, addr: SocketAddr) -> Self {
        Self { reason, detail: None, addr: Some(addr) }
    }

    pub(super) const fn with_detail(self, detail: DetailCode) -> Self {
        Self { detail: Some(detail), ..self }
    }

    pub(super) const fn from_detail(reason: Reason, detail: DetailCode) -> Self {
        Self { reason, detail: Some(detail), addr: None }
    }

    /// Creates the failure for an address blocked by the SSRF guard.
    pub(super) fn forbidden(reason: ForbiddenReason, address: IpAddr, port: u16) -> Self {
        Self::for_addr(Reason::AddressForbidden, SocketAddr::new(address, port)).with_detail(forbidden_detail(reason))
    }

    pub(super) fn from_connect_error(error: &ConnectError, addr: SocketAddr) -> Self {
        log_cause!(error, %addr, "dial failed");
        let (reason, detail) = match error {
            ConnectError::TimedOut => (Reason::UpstreamTimeout, None),
            ConnectError::PortsExhausted => (Reason::LimitPorts, None),
            // A reset means that the destination is up. A port without a listener gives `ECONNREFUSED` instead.
            ConnectError::Failed(error) if error.kind() == ErrorKind::ConnectionReset => (Reason::UpstreamClosed, None),
            ConnectError::Source(_) => (Reason::UpstreamRefused, Some(DetailCode::NoSourceAddress)),
            ConnectError::Failed(_) => (Reason::UpstreamRefused, None),
        };
        Self { reason, detail, addr: Some(addr) }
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
        matches!(self.reason, Reason::AddressForbidden | Reason::Ceiling)
            || matches!(
                self.detail,
                Some(DetailCode::NoReadyReplica | DetailCode::DnsNoName | DetailCode::DnsNoAddress)
            )
    }
}

fn forbidden_detail(reason: ForbiddenReason) -> DetailCode {
    match reason {
        ForbiddenReason::Unspecified => DetailCode::Unspecified,
        ForbiddenReason::Loopback => DetailCode::Loopback,
        ForbiddenReason::LinkLocal => DetailCode::LinkLocal,
        ForbiddenReason::Metadata => DetailCode::Metadata,
        ForbiddenReason::Multicast => DetailCode::Multicast,
        ForbiddenReason::Reserved => DetailCode::Reserved,
        ForbiddenReason::FakeIp => DetailCode::FakeIp,
        ForbiddenReason::Tunnel => DetailCode::Tunnel,
        ForbiddenReason::Private => DetailCode::Private,
        ForbiddenReason::OwnListener => DetailCode::OwnListener,
        ForbiddenReason::OwnAddress => DetailCode::OwnAddress,
        ForbiddenReason::NovaPod => DetailCode::NovaPod,
    }
}
