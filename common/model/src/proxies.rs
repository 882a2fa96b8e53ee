//! Reverse proxies that are trusted to set forwarding headers.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use nova_proto::ids::{InvalidIdError, SpiffeId};

/// Maximum number of trusted proxies per port.
pub const MAX_TRUSTED_PROXIES: usize = 64;
/// Maximum number of headers that one proxy may set.
pub(super) const MAX_HEADERS: usize = 32;
/// The headers that every proxy sets itself, regardless of client input. Most proxies pass `Forwarded` and
/// `X-Forwarded-Host` through unchanged.
const DEFAULT_HEADERS: [&str; 2] = ["x-forwarded-for", "x-forwarded-proto"];

/// A reverse proxy in front of a port, and the headers that it is trusted to set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustedProxy {
    /// How the proxy is identified.
    pub from: ProxyPeer,
    /// The headers that it may set, in lower case.
    pub headers: BTreeSet<String>,
}

/// The identity of a trusted proxy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProxyPeer {
    /// Its source address.
    Range(IpNet),
    /// The SPIFFE ID in its client certificate, on mTLS ports.
    Identity(SpiffeId),
}

/// An error in the settings of a trusted proxy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages document the variants")]
pub enum TrustedProxyError {
    #[error(transparent)]
    Id(#[from] InvalidIdError),
    #[error("{0:?} is not an IP address, a CIDR range or a SPIFFE ID")]
    Peer(String),
    #[error("{0} matches every address, so any client could spoof forwarding headers")]
    EveryAddress(IpNet),
    #[error("{0}: host bits are set, the network is {network}", network = .0.trunc())]
    HostBits(IpNet),
    #[error("{0:?} is not a valid header name")]
    HeaderName(String),
    #[error("{0} is reserved for the supervisor")]
    ReservedHeader(String),
    #[error("x-forwarded-client-cert names the verified caller, so only the supervisor sets it")]
    ClientCertificate,
    #[error("more than {MAX_HEADERS} headers")]
    TooManyHeaders,
}

impl fmt::Display for ProxyPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Range(range) => range.fmt(f),
            Self::Identity(id) => id.fmt(f),
        }
    }
}

impl TrustedProxy {
    /// Builds a trusted proxy from the settings in a file or control message. `headers` defaults to `x-forwarded-for`
    /// and `x-forwarded-proto`.
    ///
    /// # Errors
    /// Fails if `from` is invalid or matches every address, or if a header name is invalid or reserved, or if there are
    /// too many headers.
    pub fn new<'h>(from: &str, headers: impl IntoIterator<Item = &'h str>) -> Result<Self, TrustedProxyError> {
        let from = parse_peer(from)?;
        let mut names = headers.into_iter().map(parse_header_name).collect::<Result<BTreeSet<_>, _>>()?;
        if names.is_empty() {
            names = DEFAULT_HEADERS.map(str::to_owned).into();
        }
        if names.len() > MAX_HEADERS {
            return Err(TrustedProxyError::TooManyHeaders);
        }

        Ok(Self { from, headers: names })
    }
}

/// Returns the headers that a proxy for all ports may set, in lower case: `x-forwarded-for`, `x-forwarded-proto` and
/// `extra`.
///
/// # Errors
/// Fails if a name is invalid or reserved, or is `x-forwarded-client-cert`, or if there are too many.
pub fn ingress_controller_headers(extra: &[String]) -> Result<BTreeSet<String>, TrustedProxyError> {
    let names = DEFAULT_HEADERS.into_iter().chain(extra.iter().map(String::as_str));
    let names = names.map(parse_header_name).collect::<Result<BTreeSet<_>, _>>()?;
    if names.contains("x-forwarded-client-cert") {
        return Err(TrustedProxyError::ClientCertificate);
    }
    if names.len() > MAX_HEADERS {
        return Err(TrustedProxyError::TooManyHeaders);
    }

    Ok(names)
}

fn parse_peer(text: &str) -> Result<ProxyPeer, TrustedProxyError> {
    if text.starts_with("spiffe://") {
        return Ok(ProxyPeer::Identity(SpiffeId::new(text)?));
    }

    let range = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    let range: IpNet = range.map_err(|_| TrustedProxyError::Peer(text.to_owned()))?;
    match range.prefix_len() {
        0 => Err(TrustedProxyError::EveryAddress(range)),
        _ if range.trunc() != range => Err(TrustedProxyError::HostBits(range)),
        _ => Ok(ProxyPeer::Range(range)),
    }
}

fn parse_header_name(text: &str) -> Result<String, TrustedProxyError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    let name = text.to_ascii_lowercase();
    if !(3..=64).contains(&name.len()) || !name.bytes().all(is_allowed) {
        return Err(TrustedProxyError::HeaderName(text.to_owned()));
    }
    if name.starts_with("x-nova-") { Err(TrustedProxyError::ReservedHeader(name)) } else { Ok(name) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_peer_and_headers() {
        for (from, headers, expected) in [
            ("0.0.0.0/0", vec![], "matches every address"),
            ("::/0", vec![], "matches every address"),
            ("10.0.0.1/8", vec![], "the network is 10.0.0.0/8"),
            ("lb.example.com", vec![], "not an IP address"),
            ("spiffe://", vec![], "not valid"),
            ("10.0.0.0/8", vec!["x-nova-decision-id"], "reserved for the supervisor"),
            ("10.0.0.0/8", vec!["x forwarded"], "not a valid header name"),
        ] {
            let message = TrustedProxy::new(from, headers).expect_err(from).to_string();
            assert!(message.contains(expected), "{from}: {message}");
        }

        let with_defaults = TrustedProxy::new("10.0.0.7", []).unwrap();
        assert_eq!(with_defaults.from, ProxyPeer::Range("10.0.0.7/32".parse().unwrap()));
        assert!(with_defaults.headers.iter().eq(["x-forwarded-for", "x-forwarded-proto"]));

        let custom = TrustedProxy::new("spiffe://a/t/t/w/lb", ["CF-Connecting-IP"]).unwrap();
        assert!(custom.headers.contains("cf-connecting-ip"));
    }
}
