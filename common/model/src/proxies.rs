//! Proxies in front of a port that may say who is behind them.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use nova_proto::ids::SpiffeId;

/// Of one port.
pub const MAX_TRUSTED_PROXIES: usize = 64;
/// That one proxy may set.
pub(super) const MAX_HEADERS: usize = 32;
/// What every proxy sets by itself, whatever its client sent. Most pass on `Forwarded` and `X-Forwarded-Host` as they come.
const DEFAULT_HEADERS: [&str; 2] = ["x-forwarded-for", "x-forwarded-proto"];

/// A proxy in front of a port, and what it may say of its callers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustedProxy {
    /// Who it is.
    pub from: ProxyPeer,
    /// The headers that it may set, in lower case.
    pub headers: BTreeSet<String>,
}

/// How a proxy is known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProxyPeer {
    /// By the address that it calls from.
    Range(IpNet),
    /// By its certificate, on ports that ask for one.
    Identity(SpiffeId),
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
    /// From what people and novalet write; without `headers`: `x-forwarded-for` and `x-forwarded-proto`.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn new<'h>(from: &str, headers: impl IntoIterator<Item = &'h str>) -> Result<Self, String> {
        let from = parse_peer(from)?;
        let mut names = headers.into_iter().map(parse_header_name).collect::<Result<BTreeSet<_>, _>>()?;
        if names.is_empty() {
            names = DEFAULT_HEADERS.map(str::to_owned).into();
        }
        if names.len() > MAX_HEADERS {
            Err(format!("more than {MAX_HEADERS} headers"))
        } else {
            Ok(Self { from, headers: names })
        }
    }
}

fn parse_peer(text: &str) -> Result<ProxyPeer, String> {
    if text.starts_with("spiffe://") {
        return SpiffeId::new(text).map(ProxyPeer::Identity).map_err(|error| error.to_string());
    }
    let range = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    let range: IpNet = range.map_err(|_| format!("{text:?} is neither an address, nor a range, nor a SPIFFE ID"))?;
    match range.prefix_len() {
        0 => Err(format!("{text} is everybody, and everybody could say who they are")),
        _ if range.trunc() != range => Err(format!("{text}: host bits are set, the network is {}", range.trunc())),
        _ => Ok(ProxyPeer::Range(range)),
    }
}

fn parse_header_name(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    let name = text.to_ascii_lowercase();
    if !(3..=64).contains(&name.len()) || !name.bytes().all(is_allowed) {
        return Err(format!("{text:?} is not the name of a header"));
    }
    if name.starts_with("x-nova-") { Err(format!("{name} is the supervisor's own")) } else { Ok(name) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_peer_and_headers() {
        for (from, headers, expected) in [
            ("0.0.0.0/0", vec![], "everybody"),
            ("::/0", vec![], "everybody"),
            ("10.0.0.1/8", vec![], "the network is 10.0.0.0/8"),
            ("lb.example.com", vec![], "neither an address"),
            ("spiffe://", vec![], "not valid"),
            ("10.0.0.0/8", vec!["x-nova-decision-id"], "the supervisor's own"),
            ("10.0.0.0/8", vec!["x forwarded"], "not the name of a header"),
        ] {
            let message = TrustedProxy::new(from, headers).expect_err(from);
            assert!(message.contains(expected), "{from}: {message}");
        }
        let with_defaults = TrustedProxy::new("10.0.0.7", []).expect("one address");
        assert_eq!(with_defaults.from, ProxyPeer::Range("10.0.0.7/32".parse().expect("a range")));
        assert!(with_defaults.headers.iter().eq(["x-forwarded-for", "x-forwarded-proto"]));
        let custom = TrustedProxy::new("spiffe://a/t/t/w/lb", ["CF-Connecting-IP"]).expect("an identity");
        assert!(custom.headers.contains("cf-connecting-ip"));
    }
}
