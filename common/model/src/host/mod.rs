//! Canonical destination hosts, so that policy, audit log and dialer all use the same spelling.
//!
//! A host is an IP address or a DNS name in lower case without a trailing dot. Labels may contain letters, digits, `-`
//! and `_`. The underscore occurs in real names (`_dmarc`, container names) and has no special meaning to the resolver
//! or dialer.
//!
//! If the last label looks numeric, the host must be a full dotted quad. Forms such as `127.1`, `0x7f.1` and
//! `2130706433` are rejected because some parsers treat them as addresses and others as names.

mod authority;
mod kind;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

pub use authority::{Authority, parse_port};
pub use kind::{HOST_SERVICE_SUFFIX, HostKind};
use serde::{Serialize, Serializer};
use thiserror::Error;

/// Maximum length of a DNS name in text form.
pub const MAX_HOST_LEN: usize = 253;

/// Names of the local host and of cloud metadata services. Rules may not target them.
const SPECIAL_NAMES: [&str; 8] = [
    "localhost",
    "ip6-localhost",
    "ip6-loopback",
    "metadata",
    "metadata.google.internal",
    "metadata.goog",
    "instance-data",
    "instance-data.ec2.internal",
];

/// An error parsing a host or authority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum HostError {
    /// The input is empty.
    #[error("the host is empty")]
    Empty,
    /// The name exceeds [`MAX_HOST_LEN`] bytes, or a label exceeds 63.
    #[error("the host or one of its labels is too long")]
    TooLong,
    /// The name contains an invalid character, such as `@`, `%` or non-ASCII.
    #[error("the host contains a character that is not allowed in a host name")]
    ForbiddenCharacter,
    /// The name has a leading dot or consecutive dots.
    #[error("the host has an empty label")]
    EmptyLabel,
    /// A label starts or ends with `-`.
    #[error("a label of the host starts or ends with '-'")]
    Hyphen,
    /// The name looks numeric but is not a decimal dotted quad.
    #[error("the host looks like a number: an IPv4 address must have four decimal octets")]
    Number,
    /// The IPv6 address is invalid or has a zone ID.
    #[error("the host contains ':' but is not an IPv6 address; remove any scheme, port or zone")]
    Ipv6,
    /// An IPv6 address lacks brackets, or brackets enclose something else.
    #[error("brackets are required around an IPv6 address and not allowed elsewhere")]
    Brackets,
    /// The port is not a decimal number from 1 to 65535 without sign or leading zero.
    #[error("the port is not a number from 1 to 65535")]
    Port,
}

impl HostError {
    /// Returns the code used in logs and metrics.
    pub fn code(self) -> &'static str {
        match self {
            Self::Empty => "host_empty",
            Self::TooLong => "host_too_long",
            Self::ForbiddenCharacter => "host_forbidden_character",
            Self::EmptyLabel => "host_empty_label",
            Self::Hyphen => "host_hyphen",
            Self::Number => "host_number",
            Self::Ipv6 => "host_ipv6",
            Self::Brackets => "host_brackets",
            Self::Port => "bad_port",
        }
    }
}

/// A DNS name or IP address in canonical form.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Host {
    text: Arc<str>,
    address: Option<IpAddr>,
}

impl Host {
    /// Parses a DNS name or an IP address in standard notation, without a port or brackets.
    pub fn parse(text: &str) -> Result<Self, HostError> {
        if text.is_empty() {
            return Err(HostError::Empty);
        }

        if text.contains(':') {
            let address: Ipv6Addr = text.parse().map_err(|_| HostError::Ipv6)?;
            return Ok(Self::from(IpAddr::V6(address)));
        }

        if text.contains(['[', ']']) {
            return Err(HostError::Brackets);
        }

        let name = text.strip_suffix('.').unwrap_or(text);
        check_name(name)?;

        let name = name.to_ascii_lowercase();
        if ends_in_number(&name) {
            let address: Ipv4Addr = text.parse().map_err(|_| HostError::Number)?;
            return Ok(Self::from(IpAddr::V4(address)));
        }

        Ok(Self { text: name.into(), address: None })
    }

    /// Returns the canonical form, without brackets for IPv6.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the text as a shared string, for callers that store it without copying.
    pub fn as_arc_str(&self) -> &Arc<str> {
        &self.text
    }

    /// Returns the canonical form as a shared string.
    pub fn to_arc_str(&self) -> Arc<str> {
        Arc::clone(&self.text)
    }

    /// Returns the address if this is an IP literal.
    pub fn address(&self) -> Option<IpAddr> {
        self.address
    }

    /// Returns whether this names the local host or a cloud metadata service.
    pub fn is_special_name(&self) -> bool {
        SPECIAL_NAMES.contains(&&*self.text) || self.text.ends_with(".localhost")
    }

    /// Returns whether a wildcard for this domain would cover a special name.
    pub fn is_parent_of_special_name(&self) -> bool {
        SPECIAL_NAMES.iter().any(|name| name.strip_suffix(&*self.text).is_some_and(|rest| rest.ends_with('.')))
    }
}

impl From<IpAddr> for Host {
    /// Converts IPv4-mapped IPv6 addresses to IPv4.
    fn from(address: IpAddr) -> Self {
        let address = address.to_canonical();
        Self { text: address.to_string().into(), address: Some(address) }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Serialize for Host {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}

impl std::str::FromStr for Host {
    type Err = HostError;
    fn from_str(text: &str) -> Result<Self, HostError> {
        Self::parse(text)
    }
}

fn check_name(name: &str) -> Result<(), HostError> {
    if name.len() > MAX_HOST_LEN {
        return Err(HostError::TooLong);
    }

    for label in name.split('.') {
        if label.is_empty() {
            return Err(HostError::EmptyLabel);
        }
        if label.len() > 63 {
            return Err(HostError::TooLong);
        }
        if !label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_')) {
            return Err(HostError::ForbiddenCharacter);
        }
        if label.starts_with('-') || label.ends_with('-') {
            return Err(HostError::Hyphen);
        }
    }

    Ok(())
}

/// Implements the WHATWG URL "ends in a number" check: a last label of digits, or of `0x` and hex digits, marks an IPv4
/// address.
fn ends_in_number(name: &str) -> bool {
    let last = name.rsplit('.').next().unwrap_or_default();
    last.bytes().all(|byte| byte.is_ascii_digit())
        || last.strip_prefix("0x").is_some_and(|hex| hex.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rejects_invalid_or_ambiguous_hosts() {
        let labels = ["", ".", "..", ".a", "a..b", "a..", "-a", "a-", "a.-b"];
        let numbers = ["127.1", "2130706433", "0x7f000001", "a.0x1", "0x", "1."];
        let quads = ["0x7f.0.0.1", "0177.0.0.1", "127.0.0.01", "1.2.3.4.5", "1.2.3.256", "127.0.0.1."];
        let ipv6 = ["[example.com]", "[::1]", "::1%eth0", "fe80::1%25eth0", "fe80:::1"];

        let delimiters = ["a@b", "u:p@h", "a b", "a\tb", "a\0", "a\\b", "a#b", "a?b", "a/b", "a%2e", "a,b", "a:80"];
        let non_ascii = ["\u{ff0e}", "ex\u{e4}mple.com", "\u{ff11}27.0.0.1"];
        for bad in [&labels[..], &numbers, &quads, &ipv6, &delimiters, &non_ascii].concat() {
            assert!(Host::parse(bad).is_err(), "{bad:?}");
        }

        assert_eq!(Host::parse(&"a".repeat(64)), Err(HostError::TooLong));
        assert_eq!(Host::parse(&["abcdefg"; 32].join(".")), Err(HostError::TooLong));
    }

    #[test]
    fn canonicalizes_hosts() {
        for (text, expected) in [
            ("API.Stripe.Com.", "api.stripe.com"),
            ("service-a.t.nova", "service-a.t.nova"),
            ("_srv.example", "_srv.example"),
            ("xn--bcher-kva.example", "xn--bcher-kva.example"),
            ("10.0.0.1", "10.0.0.1"),
            ("FD00:0:0::1", "fd00::1"),
            ("::ffff:10.0.0.1", "10.0.0.1"),
            ("::ffff:a00:1", "10.0.0.1"),
            ("x", "x"),
            ("0x7f.example", "0x7f.example"),
        ] {
            assert_eq!(Host::parse(text).map(|host| host.to_string()), Ok(expected.to_owned()));
        }

        assert!(Host::parse("LOCALHOST.").is_ok_and(|host| host.is_special_name()));
        assert!(Host::parse("a.localhost").is_ok_and(|host| host.is_special_name()));
        assert!(Host::parse("metadata.google.internal").is_ok_and(|host| host.is_special_name()));
    }

    proptest! {
        #[test]
        fn parsing_is_idempotent(text in "[a-zA-Z0-9._:%@\\[\\]-]{0,40}") {
            if let Ok(host) = Host::parse(&text) {
                prop_assert_eq!(Host::parse(host.as_str()), Ok(host));
            }
        }
    }
}
