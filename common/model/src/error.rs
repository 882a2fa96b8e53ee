//! Errors from parsing the individual values of an endpoint.

use std::net::IpAddr;

use nova_proto::ids::InvalidIdError;

/// An error parsing a name, an address or a token. The caller adds the field and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages document the variants")]
pub enum ValueError {
    #[error(transparent)]
    Id(#[from] InvalidIdError),
    #[error("expected {0}")]
    Syntax(&'static str),
    #[error("{0:?} is the name of the local machine or of a metadata service")]
    SpecialName(String),
    #[error("{0:?} looks like a number or an IP address, so it cannot be used as a host name")]
    NumericName(String),
    #[error("{0:?} is not a valid credential name: expected 1 to 63 of a-z, 0-9 and '-'")]
    CredentialName(String),
    #[error("{0:?} is not an IP address")]
    NotAnIp(String),
    #[error("{0} is unspecified, link-local, multicast, broadcast or IPv4-mapped; no pod can own it")]
    UnusableIp(IpAddr),
    #[error("{0} is of the same family as workload_ip")]
    SameFamily(IpAddr),
    #[error("{0} is not in 127.0.1.0/24")]
    DependencyIp(IpAddr),
    #[error("vsock_cid {0} is reserved and never belongs to a guest")]
    ReservedCid(u32),
    #[error("the boot token has {0} bytes and must have 16")]
    TokenLength(usize),
    #[error("the boot token is all zero")]
    ZeroToken,
}
