//! Port modes and protocols, shared by workload definitions and compiled rules.

use serde::{Deserialize, Serialize};

/// The TLS termination mode of a port.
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

/// The properties of a [`Mode`]. Listeners and rule validation use these instead of matching on the mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ModeProperties {
    /// Whether the supervisor terminates TLS.
    pub tls: bool,
    /// Whether callers must authenticate with a client certificate.
    pub client_certificate: bool,
    /// Whether callers may present bearer tokens, and the port may serve a certificate other than the workload's SVID.
    pub tokens: bool,
}

impl Mode {
    /// Each mode with its name in files, control messages and admin responses.
    pub const NAMES: [(&str, Self); 3] = [("mtls", Self::Mtls), ("tls", Self::Tls), ("tcp", Self::Tcp)];

    /// Returns the TLS and authentication properties of this mode.
    pub const fn properties(self) -> ModeProperties {
        match self {
            Self::Mtls => ModeProperties { tls: true, client_certificate: true, tokens: false },
            Self::Tls => ModeProperties { tls: true, client_certificate: false, tokens: true },
            Self::Tcp => ModeProperties { tls: false, client_certificate: false, tokens: false },
        }
    }

    /// Returns the mode's name.
    pub fn as_str(self) -> &'static str {
        name_of(&Self::NAMES, self)
    }
}

/// The application protocol of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// An opaque byte stream.
    Tcp,
    /// HTTP, authorized per request. The app must accept HTTP/1.1.
    Http,
    /// gRPC, authorized per call. The app must accept HTTP/2 with prior knowledge.
    Grpc,
}

impl Protocol {
    /// Each protocol with its names in files, control messages and admin responses. `raw` is the control protocol's
    /// alias for `tcp`.
    pub const NAMES: [(&str, Self); 4] =
        [("tcp", Self::Tcp), ("raw", Self::Tcp), ("http", Self::Http), ("grpc", Self::Grpc)];

    /// Returns the protocol's primary name.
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
            assert_eq!(serde_json::to_value(mode).unwrap(), name);
        }
        for protocol in Protocol::NAMES.map(|(_, protocol)| protocol) {
            assert_eq!(serde_json::to_value(protocol).unwrap(), protocol.as_str());
        }
    }
}
