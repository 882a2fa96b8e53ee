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
pub struct Terms {
    /// Callers speak TLS, and it ends at the supervisor.
    pub tls: bool,
    /// Callers are known by the certificate that they must show.
    pub client_certificate: bool,
    /// Callers may show a bearer token, and the port another certificate than the workload's SVID.
    pub tokens: bool,
}

impl Mode {
    /// Every mode by the word that files, messages and answers have for it.
    pub const WORDS: [(&str, Self); 3] = [("mtls", Self::Mtls), ("tls", Self::Tls), ("tcp", Self::Tcp)];

    /// What it means.
    #[must_use]
    pub const fn terms(self) -> Terms {
        match self {
            Self::Mtls => Terms { tls: true, client_certificate: true, tokens: false },
            Self::Tls => Terms { tls: true, client_certificate: false, tokens: true },
            Self::Tcp => Terms { tls: false, client_certificate: false, tokens: false },
        }
    }

    /// Its word.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        word(&Self::WORDS, self)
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
    pub const WORDS: [(&str, Self); 4] =
        [("tcp", Self::Tcp), ("raw", Self::Tcp), ("http", Self::Http), ("grpc", Self::Grpc)];

    /// Its word; the first, where it has two.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        word(&Self::WORDS, self)
    }
}

fn word<T: PartialEq>(words: &[(&'static str, T)], value: T) -> &'static str {
    words.iter().find(|(_, other)| *other == value).map_or("", |(word, _)| word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_and_protocols_have_the_same_words_in_bundles_as_everywhere() {
        for (word, mode) in Mode::WORDS {
            assert_eq!(serde_json::to_value(mode).expect("a word"), word);
        }
        for protocol in Protocol::WORDS.map(|(_, protocol)| protocol) {
            assert_eq!(serde_json::to_value(protocol).expect("a word"), protocol.as_str());
        }
    }
}
