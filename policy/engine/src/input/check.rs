//! Validates deserialized inputs, accepting only those that a supervisor could have written.

use std::net::IpAddr;
use std::sync::Arc;

use nova_audit::{Direction, Phase};
use nova_model::host::{Host, HostError};
use nova_proto::ids::SpiffeId;
use serde::de::{Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer};
use thiserror::Error;

use super::{Fields, Input, is_local_ca};
use crate::path::{CanonicalPath, INVALID_PATH, PathError};

/// An error validating a deserialized input.
#[derive(Debug, Error)]
pub enum InputError {
    /// A field required for this direction and phase is missing.
    #[error("field {0:?} is missing")]
    Missing(&'static str),
    /// A field belongs to the other direction or another phase.
    #[error("field {0:?} does not belong to this direction or phase")]
    Unexpected(&'static str),
    /// `dest_host` is not a valid host.
    #[error("dest_host: {0}")]
    Host(HostError),
    /// `peer_dns` contains an invalid host name.
    #[error("peer_dns: {0}")]
    PeerDns(HostError),
    /// `path` is not a valid request path.
    #[error("path: {0}")]
    Path(PathError),
    /// `path` has a query string, which policy never evaluates.
    #[error("path: query strings are never matched, remove it")]
    Query,
    /// `src_ip` is not an IP address.
    #[error("src_ip is not an IP address")]
    Address,
    /// The destination of an ICMP message is not an IP literal.
    #[error("dest_host of an ICMP message is not an IP address")]
    IcmpAddress,
    /// `protocol` has an unknown value.
    #[error("protocol is neither udp nor dns; omit it for TCP")]
    Protocol,
    /// `peer` is not a canonical SPIFFE ID.
    #[error("peer: {0}")]
    Peer(nova_proto::ids::InvalidIdError),
    /// `dest_port` is 0.
    #[error("dest_port is 0")]
    Port,
}

/// Fields that are required wherever they are permitted. All others are optional.
const REQUIRED_FIELDS: [&str; 8] = ["source", "dest_host", "dest_port", "target", "port", "src_ip", "method", "path"];

impl TryFrom<Fields> for Input {
    type Error = InputError;

    fn try_from(fields: Fields) -> Result<Self, InputError> {
        let input = Self(fields);
        if input.0.protocol.is_some() && !input.is_udp() && !input.is_lookup() {
            return Err(InputError::Protocol);
        }

        let Self(mut fields) = input.check_field_presence()?;
        if fields.icmp.is_some() && fields.dest_host.as_ref().is_none_or(|host| host.address().is_none()) {
            return Err(InputError::IcmpAddress);
        }
        if fields.dest_port == Some(0) {
            return Err(InputError::Port);
        }
        if let Some(peer) = fields.peer.as_deref().filter(|peer| !peer.is_empty()) {
            SpiffeId::new(peer).map_err(InputError::Peer)?;
        }

        let peer_dns = fields.peer_dns.iter().flat_map(|names| names.iter());
        let peer_dns: Vec<Host> =
            peer_dns.map(|name| Host::parse(name)).collect::<Result<_, _>>().map_err(InputError::PeerDns)?;
        let src_ip: Option<IpAddr> =
            fields.src_ip.as_deref().map(str::parse).transpose().map_err(|_| InputError::Address)?;
        let path = fields.path.as_deref().map(parse_path).transpose()?;
        fields.peer_dns = sorted_names(peer_dns.iter().map(Host::to_arc_str));
        fields.src_ip = src_ip.map(|ip| ip.to_canonical().to_string().into());
        fields.readings = path.as_ref().and_then(|path| path.alternates().cloned());
        fields.path = path.map(|path| path.path().into());

        // An empty protocol means no upgrade, as it does in the policy.
        fields.upgrade = fields.upgrade.filter(|protocol| !protocol.is_empty());
        Ok(Self(fields))
    }
}

impl Input {
    /// Rejects missing required fields, and fields of the other direction or another phase.
    fn check_field_presence(self) -> Result<Self, InputError> {
        let strings = Self::STRING_FIELDS.into_iter().zip(self.string_fields().map(|text| text.is_some()));
        let others = [
            ("dest_port", self.dest_port().is_some()),
            ("peer_dns", self.0.peer_dns.is_some()),
            ("peer_pod", self.0.peer_pod.is_some()),
            ("jwt", self.token().is_some()),
            ("carries", self.0.carries.is_some()),
        ];

        for (name, is_present) in strings.chain(others) {
            match (is_present, self.permits_field(name)) {
                (false, true) if REQUIRED_FIELDS.contains(&name) => return Err(InputError::Missing(name)),
                (true, false) => return Err(InputError::Unexpected(name)),
                _ => {}
            }
        }

        Ok(self)
    }

    fn permits_field(&self, name: &str) -> bool {
        let egress = self.direction() == Direction::Egress;
        let request = self.phase() == Phase::Request;
        let icmp = self.icmp().is_some();

        match name {
            "source" | "dest_host" => egress,
            "dest_port" => egress && !icmp && !self.is_lookup(),
            "protocol" => egress && !icmp && !request,
            "icmp" => egress && !request,
            "target" | "port" | "src_ip" | "peer" | "peer_ca" | "peer_pod" => !egress,
            // Certificate names are only meaningful under the external CA that verified them.
            "peer_dns" | "peer_cn" => !egress && self.peer_ca().is_some_and(|ca| !is_local_ca(ca)),
            "jwt" => !egress && request,
            "carries" => self.phase() != Phase::Connect && self.carries().all(|it| it.phase() == self.phase()),
            // Method, path and the other per-request fields.
            _ => request,
        }
    }
}

/// Deserializes and canonicalizes a host.
pub(super) fn host<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Host>, D::Error> {
    let text = Option::<Arc<str>>::deserialize(deserializer)?;
    text.map(|text| Host::parse(&text)).transpose().map_err(|error| D::Error::custom(InputError::Host(error)))
}

/// Discards the serialized value.
pub(super) fn ignored<'de, D: Deserializer<'de>, T>(deserializer: D) -> Result<Option<T>, D::Error> {
    IgnoredAny::deserialize(deserializer).map(|_| None)
}

/// Sorts and deduplicates a list of names. Returns `None` if it is empty.
pub(super) fn sorted_names(names: impl IntoIterator<Item = Arc<str>>) -> Option<Arc<[Arc<str>]>> {
    let sorted: std::collections::BTreeSet<Arc<str>> = names.into_iter().collect();
    (!sorted.is_empty()).then(|| sorted.into_iter().collect())
}

fn parse_path(text: &str) -> Result<CanonicalPath, InputError> {
    if text == "*" {
        return Ok(CanonicalPath::asterisk());
    }

    if text == INVALID_PATH {
        return Ok(CanonicalPath::invalid());
    }

    let literal = CanonicalPath::literal(text.as_bytes());
    let path = literal.map_or_else(|| CanonicalPath::parse(text.as_bytes()), Ok).map_err(InputError::Path)?;
    if path.path() != path.path_and_query() {
        return Err(InputError::Query);
    }

    Ok(path)
}
