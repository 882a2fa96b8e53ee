//! The ports that a workload exposes.

use std::net::SocketAddr;

use nova_daemon::report::InvalidFieldError;
use nova_proto::ids::PortName;

use super::{HealthCheck, TrustedProxy, ValueError};
use crate::protocol::{Mode, Protocol};

/// Maximum number of ports per workload.
pub const MAX_PORTS: usize = 256;

/// A port of a workload. Its name, number, mode and protocol are visible to rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    /// The name that rules reference.
    pub name: PortName,
    /// Port number on the workload's address.
    pub port: u16,
    /// The host address that the supervisor listens on instead of the workload's address.
    pub listen: Option<SocketAddr>,
    /// Where the app listens.
    pub target: PortTarget,
    /// How the supervisor terminates connections.
    pub mode: Mode,
    /// The application protocol.
    pub protocol: Protocol,
    /// TLS settings.
    pub tls: PortTls,
    /// The health probe for this port.
    pub health: HealthCheck,
    /// Whether each connection to the app starts with a PROXY protocol v2 header.
    pub proxy_v2: bool,
    /// Proxies that may set forwarding headers.
    pub trusted_proxies: Vec<TrustedProxy>,
}

/// The settings of a port that terminates TLS.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortTls {
    /// Whether TLS 1.2 is accepted in addition to TLS 1.3.
    pub tls12: bool,
    /// Name of a certificate in the supervisor's configuration. `None` selects the workload's SVID.
    pub certificate: Option<String>,
    /// Whether the bearer token is removed before the request reaches the app.
    pub strip_token: bool,
}

/// Where the app listens inside the guest.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum PortTarget {
    /// A TCP port on loopback.
    Tcp(u16),
    /// A Unix socket file, one path segment.
    Socket(String),
}

impl Port {
    /// Returns a diagnostic for each setting that conflicts with the port's mode or protocol.
    pub fn validate(&self) -> Vec<InvalidFieldError> {
        let terms = self.mode.properties();
        let is_http = self.protocol != Protocol::Tcp;
        let misplaced = [
            ("tls12", self.tls.tls12 && !terms.tls, "remove it, or set mode to tls or mtls"),
            ("certificate", self.tls.certificate.is_some() && !terms.tokens, "remove it, or set mode to tls"),
            ("strip_token", self.tls.strip_token && !terms.tokens, "remove it, or set mode to tls"),
            ("strip_token", self.tls.strip_token && !is_http, "remove it, or set protocol to http or grpc"),
            (
                "trusted_proxies",
                !self.trusted_proxies.is_empty() && !is_http,
                "remove it, or set protocol to http or grpc: headers are not parsed on a tcp port",
            ),
            (
                "proxy_protocol_v2",
                self.proxy_v2 && is_http,
                "remove it, or set protocol to tcp: on other ports the app receives x-forwarded-client-cert",
            ),
        ];

        let misplaced = misplaced.into_iter().filter(|(_, is_misplaced, _)| *is_misplaced);
        let diagnostic =
            |(key, _, remedy)| InvalidFieldError::new(key, format!("{key} has no effect on this port"), remedy);
        misplaced.map(diagnostic).chain(self.health.check_protocol(self.protocol)).collect()
    }

    /// Returns diagnostics for a name, number or host address that one of `others` already uses.
    pub fn check_conflicts(&self, others: &[Self]) -> Vec<InvalidFieldError> {
        let name = others.iter().any(|other| other.name == self.name);
        let port = others.iter().any(|other| other.port == self.port);
        let name = name.then(|| ("name", format!("duplicate port name {:?}", self.name.as_str()), "rename one"));
        let port = port.then(|| ("port", format!("duplicate port {}", self.port), "change one of the numbers"));
        let listen = self.listen.filter(|addr| others.iter().any(|other| other.listen == Some(*addr)));
        let listen = listen.map(|addr| ("listen", format!("duplicate listen address {addr}"), "change one of them"));
        let conflicts = name.into_iter().chain(port).chain(listen);
        conflicts.map(|(key, message, remedy)| InvalidFieldError::new(key, message, remedy)).collect()
    }
}

/// Parses the host address of a port.
pub fn parse_listen_addr(text: &str) -> Result<SocketAddr, ValueError> {
    let is_usable =
        |addr: &SocketAddr| addr.port() != 0 && !addr.ip().is_multicast() && addr.ip().to_canonical() == addr.ip();
    text.parse().ok().filter(is_usable).ok_or(ValueError::Syntax("a unicast IP address and a port other than 0"))
}

/// Validates the name of a certificate in the supervisor's configuration: 1 to 63 of `a-z`, `0-9`, `-` and `.`.
pub fn parse_certificate_name(text: &str) -> Result<String, ValueError> {
    let is_valid = (1..=63).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'.'));
    if is_valid { Ok(text.to_owned()) } else { Err(ValueError::Syntax("1 to 63 of a-z, 0-9, '-' and '.'")) }
}

/// Validates a socket file name, which must be a single path segment that cannot escape its directory.
pub fn parse_socket_file(text: &str) -> Result<String, ValueError> {
    let is_valid = (1..=64).contains(&text.len())
        && !matches!(text, "." | "..")
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'));
    let syntax = "1 to 64 of letters, digits, '-', '_' and '.', but neither '.' nor '..'";
    if is_valid { Ok(text.to_owned()) } else { Err(ValueError::Syntax(syntax)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_needs_plain_unicast_address_and_port() {
        for valid in ["127.0.0.1:80", "0.0.0.0:8080", "[::]:8080"] {
            assert_eq!(parse_listen_addr(valid).unwrap().to_string(), valid);
        }
        for invalid in ["8080", "localhost:80", "127.0.0.1:0", "224.0.0.1:80", "[::ffff:127.0.0.1]:80"] {
            parse_listen_addr(invalid).unwrap_err();
        }
    }
}
