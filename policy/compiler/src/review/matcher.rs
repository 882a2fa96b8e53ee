//! The set of peers or destinations that a list entry matches.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use nova_bundle::canonical::Json;
use nova_engine::risk::RiskKind;

/// Appended to the number of a UDP port, so that it never equals a TCP port.
pub(super) const UDP_SUFFIX: &str = "/udp";

/// The remote side of a pair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Matcher {
    /// `host:port`
    Destination { host: String, port: String },
    /// `*suffix:port`
    Suffix { suffix: String, port: String },
    /// An address range, with a port if it is a TCP or UDP destination.
    Range { range: IpNet, port: Option<String> },
    /// A single peer.
    Peer(String),
    /// Peers whose URI starts with a prefix.
    PeerPrefix(String),
    /// Peers whose DNS name is under a domain.
    PeerSuffix(String),
    /// A list or entry unknown to this build.
    Other,
}

impl Matcher {
    /// Parses a map key that names the remote side.
    pub(super) fn from_key(scope: &[String], list: &[String], entry: &str) -> Self {
        match list_kind(scope, list).as_slice() {
            ["egress", "exact"] | ["egress", "udp", "exact"] => match entry.rsplit_once(':') {
                Some((host, port)) => Self::Destination { host: host.to_owned(), port: qualify_port(list, port) },
                None => Self::Other,
            },
            ["ingress", "peer" | "jwt"] | ["ingress", "external", _, "exact" | "dns" | "cn"] => {
                Self::Peer(entry.to_owned())
            }
            _ => Self::Other,
        }
    }

    /// Parses a list entry. Any unexpected field makes it [`Matcher::Other`].
    pub(super) fn from_entry(scope: &[String], list: &[String], entry: &BTreeMap<String, Json>) -> Self {
        let fields: Vec<&str> = entry.keys().map(String::as_str).collect();
        let text = |name: &str| entry.get(name).map(Json::to_plain).unwrap_or_default();
        let port = qualify_port(list, &text("port"));
        match (list_kind(scope, list).as_slice(), fields.as_slice()) {
            (["egress", "suffix"] | ["egress", "udp", "suffix"], ["port", "suffix"]) => {
                Self::Suffix { suffix: text("suffix"), port }
            }
            (["egress", "cidr"] | ["egress", "udp", "cidr"], ["cidr", "port"]) => {
                Self::range(&text("cidr"), Some(port))
            }
            (["ingress", "cidr"] | ["egress", "icmp"], ["cidr"]) => Self::range(&text("cidr"), None),
            (["ingress", "external", _, "dns_suffix"], ["suffix"]) => Self::PeerSuffix(text("suffix")),
            (["ingress", "external", _, "prefix"], ["prefix"]) => Self::PeerPrefix(text("prefix")),
            _ => Self::Other,
        }
    }

    fn range(text: &str, port: Option<String>) -> Self {
        text.parse().map_or(Self::Other, |range| Self::Range { range, port })
    }

    /// Returns the port number if this is a UDP destination.
    pub(super) fn udp_port(&self) -> Option<&str> {
        match self {
            Self::Destination { port, .. } | Self::Suffix { port, .. } | Self::Range { port: Some(port), .. } => {
                port.strip_suffix(UDP_SUFFIX)
            }
            _ => None,
        }
    }

    /// Returns whether this matches more than one peer or destination.
    pub(super) fn is_pattern(&self) -> bool {
        match self {
            Self::Suffix { .. } | Self::PeerPrefix(_) | Self::PeerSuffix(_) => true,
            Self::Range { range, .. } => range.prefix_len() < range.max_prefix_len(),
            Self::Destination { .. } | Self::Peer(_) | Self::Other => false,
        }
    }

    /// Returns the risk of adding a pair with this matcher.
    pub(super) fn risk(&self) -> Option<RiskKind> {
        match self {
            Self::Suffix { .. } => Some(RiskKind::WildcardHost),
            Self::PeerPrefix(_) | Self::PeerSuffix(_) => Some(RiskKind::WiderPeer),
            Self::Range { .. } if self.is_pattern() => Some(RiskKind::WiderRange),
            Self::Other => Some(RiskKind::UnknownDifference),
            Self::Range { .. } | Self::Destination { .. } | Self::Peer(_) => None,
        }
    }

    /// Returns whether this matches everything that `other` does.
    pub(super) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Suffix { suffix, port }, Self::Destination { host, port: other_port }) => {
                port == other_port && host.ends_with(suffix)
            }
            (Self::Suffix { suffix, port }, Self::Suffix { suffix: inner, port: other_port }) => {
                port == other_port && inner.ends_with(suffix)
            }
            (Self::Range { range, port }, Self::Destination { host, port: other_port }) => {
                let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
                port.as_ref() == Some(other_port) && address.is_ok_and(|address| range.contains(&address))
            }
            (Self::Range { range, port }, Self::Range { range: inner, port: other_port }) => {
                port == other_port && range.contains(inner)
            }
            (Self::PeerPrefix(prefix), Self::Peer(peer) | Self::PeerPrefix(peer)) => peer.starts_with(prefix),
            (Self::PeerSuffix(suffix), Self::Peer(name) | Self::PeerSuffix(name)) => name.ends_with(suffix),
            _ => false,
        }
    }
}

fn qualify_port(list: &[String], port: &str) -> String {
    if list.first().is_some_and(|table| table == "udp") { format!("{port}{UDP_SUFFIX}") } else { port.to_owned() }
}

/// Returns the scope's direction followed by the list's path, which together identify the kind of list.
fn list_kind<'a>(scope: &'a [String], list: &'a [String]) -> Vec<&'a str> {
    let direction = scope.get(1).map(String::as_str).unwrap_or_default();
    std::iter::once(direction).chain(list.iter().map(String::as_str)).collect()
}
