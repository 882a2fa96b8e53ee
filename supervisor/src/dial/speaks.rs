//! Which version of HTTP carries a call: what its permit asks for, and what the handshake offers and agrees on.

use http::Version;
use nova_engine::data::EgressTarget;
use nova_engine::input::Phase;
use nova_model::Protocol;

use crate::authz::Permit;
use crate::net::stream::Stream;
use crate::tls::{ALPN_HTTP1, ALPN_HTTP2};

/// Names of protocols, the preferred one first.
pub(super) type Alpn = &'static [&'static [u8]];

/// Which versions of HTTP the other side understands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum UpstreamProtocol {
    /// HTTP/1.1.
    #[default]
    Http1,
    /// HTTP/2 and nothing else: gRPC.
    Http2,
    /// The one that the handshake agrees on.
    Negotiated,
}

impl UpstreamProtocol {
    /// For the destination of an egress permit, called by an app that speaks `version`. Without TLS the destination
    /// cannot be asked for its version, but an app that speaks HTTP/2 from the start knows that its destination does.
    #[must_use]
    pub fn for_permit(permit: &Permit, version: Version) -> Self {
        let protocol = match permit.target() {
            Some(
                EgressTarget::Workload { protocol: Protocol::Grpc, .. } | EgressTarget::External { grpc: true, .. },
            ) => Self::Http2,
            Some(EgressTarget::External { .. } | EgressTarget::Cidr { .. }) if permit.originates_tls() => Self::Negotiated,
            Some(EgressTarget::External { .. } | EgressTarget::Cidr { .. }) if version == Version::HTTP_2 => {
                Self::Http2
            }
            _ => Self::Http1,
        };
        if permit.requires_http1() { Self::Http1 } else { protocol }
    }

    /// The protocols that a handshake offers.
    fn alpn(self) -> Alpn {
        match self {
            Self::Http1 => &[ALPN_HTTP1],
            Self::Http2 => &[ALPN_HTTP2],
            Self::Negotiated => &[ALPN_HTTP2, ALPN_HTTP1],
        }
    }

    /// Whether `stream` speaks HTTP/2. Without TLS `self` says so; a TLS server that chose nothing speaks HTTP/1.1.
    pub(super) fn is_http2(self, stream: &Stream) -> bool {
        match stream {
            Stream::TlsClient(..) => stream.alpn() == Some(ALPN_HTTP2),
            _ => self == Self::Http2,
        }
    }
}

/// The protocols that the handshake for a permit offers: none for bytes of the app's own, which may be of any protocol.
/// `only_http1`: the host's HTTP/2 does not work.
pub(super) fn alpn_for_permit(permit: &Permit, only_http1: bool) -> Alpn {
    let is_tcp_workload = matches!(permit.target(), Some(EgressTarget::Workload { protocol: Protocol::Tcp, .. }));
    if permit.input().phase() == Phase::Request && !is_tcp_workload {
        match UpstreamProtocol::for_permit(permit, Version::HTTP_11) {
            UpstreamProtocol::Negotiated if only_http1 => UpstreamProtocol::Http1.alpn(),
            protocol => protocol.alpn(),
        }
    } else {
        &[]
    }
}
