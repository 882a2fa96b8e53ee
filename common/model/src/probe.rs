//! Probes that a supervisor runs on request of its node, such as the kubelet's.

use std::fmt;

use crate::ValueError;

/// The port of a pod's address on which the supervisors answer requests for its probes.
pub const PROBE_PORT: u16 = 15_019;
/// Maximum number of probes per pod.
pub const MAX_PROBES: usize = 256;
/// Time after which the supervisor gives up on a probe, in seconds.
pub const MAX_PROBE_SECONDS: u64 = 60;
/// Maximum length of a probe's text, in bytes.
const MAX_LEN: usize = 200;
const SYNTAX: &str = "/tcp/PORT, /http/PORT/PATH or /grpc/PORT/[SERVICE], up to 200 bytes that need no escaping";

/// A probe of a TCP port. Its text, such as `/http/8080/ready`, is also the request target that runs it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// The app's port, which need not be exposed.
    pub port: u16,
    /// The condition for passing.
    pub kind: ProbeKind,
}

/// The condition under which a probe passes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeKind {
    /// The app accepts a connection.
    Tcp,
    /// A GET request for this path and query returns a status from 200 to 399.
    Http(String),
    /// `grpc.health.v1.Health` reports `SERVING` for this service, or for the whole server if it is empty.
    Grpc(String),
}

impl Probe {
    /// Parses a probe. Only characters that HTTP clients send unchanged are valid.
    pub fn parse(text: &str) -> Result<Self, ValueError> {
        let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-._~?=&,:+@".contains(&byte));
        if !is_plain || text.len() > MAX_LEN {
            return Err(ValueError::Syntax(SYNTAX));
        }

        let segments: Vec<_> = text.splitn(4, '/').collect();
        let (port, kind) = match segments[..] {
            ["", "tcp", port] => (port, ProbeKind::Tcp),
            ["", "http", port, path] => (port, ProbeKind::Http(format!("/{path}"))),
            ["", "grpc", port, service] => (port, ProbeKind::Grpc(service.to_owned())),
            _ => return Err(ValueError::Syntax(SYNTAX)),
        };

        let port = port.parse().ok().filter(|port| *port != 0).ok_or(ValueError::Syntax(SYNTAX))?;
        Ok(Self { port, kind })
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let port = self.port;
        match &self.kind {
            ProbeKind::Tcp => write!(f, "/tcp/{port}"),
            ProbeKind::Http(path) => write!(f, "/http/{port}{path}"),
            ProbeKind::Grpc(service) => write!(f, "/grpc/{port}/{service}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_only_plain_probes() {
        for valid in ["/tcp/1", "/http/80/", "/http/80/a/b?c=d", "/grpc/9000/", "/grpc/9000/shop.Cart"] {
            assert_eq!(Probe::parse(valid).unwrap().to_string(), valid);
        }
        for invalid in ["", "/tcp/0", "/tcp/65536", "/tcp/1/", "/http/80", "/http/80/a b", "/http/80/%0a", "/udp/1"] {
            Probe::parse(invalid).unwrap_err();
        }
    }
}
