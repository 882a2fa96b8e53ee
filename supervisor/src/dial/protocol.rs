//! Upstream HTTP version selection, from the permit and ALPN.

use http::Version;
use nova_audit::Phase;
use nova_engine::data::EgressTarget::{Cidr, External, Workload};
use nova_model::Protocol;

use crate::authz::Permit;
use crate::net::stream::Stream;
use crate::tls::{ALPN_HTTP1, ALPN_HTTP1_0, ALPN_HTTP2, ALPN_NOVA};

/// ALPN protocol IDs, in order of preference.
pub(super) type Alpn = &'static [&'static [u8]];

/// The HTTP version to use with an upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum UpstreamProtocol {
    #[default]
    Http1,
    /// HTTP/2 only, as required by gRPC.
    Http2,
    /// HTTP/2 to an app that may not support it. No request is sent before the app's SETTINGS, or an HTTP/1 parser could
    /// find a request of the client's choice in the frames.
    ProbedHttp2,
    /// Whichever version ALPN negotiates.
    Negotiated,
}

impl UpstreamProtocol {
    /// Selects the protocol for an egress permit's destination, given the app's HTTP `version`.
    ///
    /// Cleartext has no ALPN, so an app that uses HTTP/2 with prior knowledge is assumed to know that the destination
    /// supports it.
    pub(crate) fn for_permit(permit: &Permit, version: Version) -> Self {
        let protocol = match permit.target() {
            Some(Workload { protocol: Protocol::Grpc, .. } | External { grpc: true, .. }) => Self::Http2,
            Some(Workload { protocol: Protocol::Http, .. }) if permit.is_grpc_call() => Self::Http2,
            Some(External { .. } | Cidr { .. }) if permit.originates_tls() => Self::Negotiated,
            Some(External { .. } | Cidr { .. }) if version == Version::HTTP_2 => Self::Http2,
            _ => Self::Http1,
        };
        if permit.requires_http1() { Self::Http1 } else { protocol }
    }

    pub(crate) fn is_only_http2(self) -> bool {
        matches!(self, Self::Http2 | Self::ProbedHttp2)
    }

    fn alpn(self) -> Alpn {
        match self {
            Self::Http1 => &[ALPN_HTTP1],
            Self::Http2 | Self::ProbedHttp2 => &[ALPN_HTTP2],
            Self::Negotiated => &[ALPN_HTTP2, ALPN_HTTP1],
        }
    }

    /// Returns whether `stream` uses HTTP/2.
    ///
    /// ALPN decides for TLS, defaulting to HTTP/1.1 if the server selected nothing. For cleartext and between
    /// supervisors, `self` decides.
    pub(super) fn is_http2(self, stream: &Stream) -> bool {
        match stream {
            Stream::TlsClient(..) if stream.alpn() != Some(ALPN_NOVA) => stream.alpn() == Some(ALPN_HTTP2),
            _ => self.is_only_http2(),
        }
    }
}

/// Returns the ALPN protocols to offer for `permit`.
///
/// `only_http1` is set for hosts whose HTTP/2 support is known to be broken.
pub(super) fn alpn_for_permit(permit: &Permit, only_http1: bool) -> Alpn {
    let is_request = permit.input().phase() == Phase::Request;
    let protocol = UpstreamProtocol::for_permit(permit, Version::HTTP_11);
    if let Some(Workload { .. }) = permit.target() {
        // `nova/1` must not come first, because a supervisor that predates it echoes the first offer on a TCP port.
        // On an HTTP port it needs an offer that it knows, and `http/1.0` makes it detect the version by itself.
        return match protocol {
            _ if !is_request => &[ALPN_HTTP1_0, ALPN_NOVA],
            UpstreamProtocol::Http2 => &[ALPN_HTTP2, ALPN_NOVA],
            _ => &[ALPN_HTTP1, ALPN_NOVA],
        };
    }

    match protocol {
        // The protocol of opaque traffic is unknown.
        _ if !is_request => &[],
        UpstreamProtocol::Negotiated if only_http1 => UpstreamProtocol::Http1.alpn(),
        protocol => protocol.alpn(),
    }
}
