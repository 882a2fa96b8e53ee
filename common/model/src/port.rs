//! An exposed port.

use nova_daemon::report::InvalidFieldError;
use nova_proto::ids::PortName;

use super::{HealthCheck, TrustedProxy};
use crate::protocol::{Mode, Protocol};

/// Most ports of a workload.
pub const MAX_PORTS: usize = 256;

/// A port of a workload. Rules see its name, number, mode and protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    /// Its name, which rules use.
    pub name: PortName,
    /// Number on the workload's address.
    pub port: u16,
    /// Where the app listens.
    pub target: PortTarget,
    /// How the supervisor terminates it.
    pub mode: Mode,
    /// What is spoken on it.
    pub protocol: Protocol,
    /// What it says of TLS.
    pub tls: PortTls,
    /// How its app is asked whether it is well.
    pub health: HealthCheck,
    /// Whether the app gets a PROXY header in front of each connection's bytes.
    pub proxy_v2: bool,
    /// Who may say of a caller what only a proxy in front of the port knows.
    pub trusted_proxies: Vec<TrustedProxy>,
}

/// What a port that terminates TLS says of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortTls {
    /// TLS 1.2 beside 1.3.
    pub tls12: bool,
    /// Name of a certificate in the supervisor's configuration; absent: the workload's SVID.
    pub certificate: Option<String>,
    /// The app does not see the bearer token.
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
    /// What it says that does not go together, each with the key that says it.
    #[must_use]
    pub fn validate(&self) -> Vec<InvalidFieldError> {
        let (terms, is_http) = (self.mode.properties(), self.protocol != Protocol::Tcp);
        let misplaced = [
            ("tls12", self.tls.tls12 && !terms.tls, "remove it, or set mode to tls or mtls"),
            ("certificate", self.tls.certificate.is_some() && !terms.tokens, "remove it, or set mode to tls"),
            ("strip_token", self.tls.strip_token && !terms.tokens, "remove it, or set mode to tls"),
            ("strip_token", self.tls.strip_token && !is_http, "remove it, or set protocol to http or grpc"),
            (
                "trusted_proxies",
                !self.trusted_proxies.is_empty() && !is_http,
                "remove it, or set protocol to http or grpc: nobody reads headers there",
            ),
            (
                "proxy_protocol_v2",
                self.proxy_v2 && is_http,
                "remove it, or set protocol to tcp: elsewhere the app reads x-forwarded-client-cert",
            ),
        ];
        let misplaced = misplaced.into_iter().filter(|(_, is_misplaced, _)| *is_misplaced);
        let diagnostic = |(key, _, remedy)| InvalidFieldError::new(key, format!("{key} has no meaning on this port"), remedy);
        misplaced.map(diagnostic).chain(self.health.check_protocol(self.protocol)).collect()
    }

    /// What other ports of the workload have already.
    #[must_use]
    pub fn check_conflicts(&self, others: &[Self]) -> Vec<InvalidFieldError> {
        let name = others.iter().any(|other| other.name == self.name);
        let port = others.iter().any(|other| other.port == self.port);
        let name = name.then(|| ("name", format!("port name {:?} is there twice", self.name.as_str()), "rename one"));
        let port = port.then(|| ("port", format!("port {} is there twice", self.port), "give one another number"));
        name.into_iter().chain(port).map(|(key, message, remedy)| InvalidFieldError::new(key, message, remedy)).collect()
    }
}

/// The name of a certificate in the supervisor's configuration.
///
/// # Errors
/// What a name may have.
pub fn parse_certificate_name(text: &str) -> Result<String, &'static str> {
    let is_valid = (1..=63).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'.'));
    if is_valid { Ok(text.to_owned()) } else { Err("1 to 63 of a-z, 0-9, '-' and '.'") }
}

/// The name of a socket file: one path segment that cannot lead anywhere else.
///
/// # Errors
/// What a name may have.
pub fn parse_socket_file(text: &str) -> Result<String, &'static str> {
    let is_valid = (1..=64).contains(&text.len())
        && !matches!(text, "." | "..")
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'));
    if is_valid {
        Ok(text.to_owned())
    } else {
        Err("1 to 64 of letters, digits, '-', '_' and '.', but neither '.' nor '..'")
    }
}
