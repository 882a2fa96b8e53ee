//! What is said of a port, by workloads and by compiled rules alike.

use serde::{Deserialize, Serialize};

/// How the supervisor terminates a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// TLS with a client certificate.
    Mtls,
    /// TLS with a server certificate only.
    Tls,
    /// No TLS.
    Tcp,
}

/// What a mode means. Whoever serves a port or checks a rule asks here and does not tell the modes apart itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ModeProperties {
    /// Callers speak TLS, and it ends at the supervisor.
    pub tls: bool,
    /// Callers are known by the certificate that they must show.
    pub client_certificate: bool,
    /// Callers may show a bearer token, and the port another certificate than the workload's SVID.
    pub tokens: bool,
}

impl Mode {
    /// Every mode by the word that files, messages and answers have for it.
    pub const NAMES: [(&str, Self); 3] = [("mtls", Self::Mtls), ("tls", Self::Tls), ("tcp", Self::Tcp)];

    /// What it means.
    #[must_use]
    pub const fn properties(self) -> ModeProperties {
        match self {
            Self::Mtls => ModeProperties { tls: true, client_certificate: true, tokens: false },
            Self::Tls => ModeProperties { tls: true, client_certificate: false, tokens: true },
            Self::Tcp => ModeProperties { tls: false, client_certificate: false, tokens: false },
        }
    }

    /// Its word.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        name_of(&Self::NAMES, self)
    }
}

/// What is spoken on a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// Bytes nobody looks at.
    Tcp,
    /// HTTP, decided per request; the app speaks HTTP/1.1.
    Http,
    /// gRPC, decided per call; the app speaks HTTP/2 from its first byte on.
    Grpc,
}

impl Protocol {
    /// Every protocol by the words that files, messages and answers have for it. `raw` is the control protocol's for `tcp`.
    pub const NAMES: [(&str, Self); 4] =
        [("tcp", Self::Tcp), ("raw", Self::Tcp), ("http", Self::Http), ("grpc", Self::Grpc)];

    /// Its word; the first, where it has two.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        name_of(&Self::NAMES, self)
    }
}

fn name_of<T: PartialEq>(names: &[(&'static str, T)], value: T) -> &'static str {
    names.iter().find(|(_, other)| *other == value).map_or("", |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serde_names_match_name_tables() {
        for (name, mode) in Mode::NAMES {
            assert_eq!(serde_json::to_value(mode).expect("a word"), name);
        }
        for protocol in Protocol::NAMES.map(|(_, protocol)| protocol) {
            assert_eq!(serde_json::to_value(protocol).expect("a word"), protocol.as_str());
        }
    }
}
