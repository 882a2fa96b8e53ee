//! Types shared by the guest configuration, which `nova-init` reads, and the subset that it passes to the relay.
//!
//! Validation reports all errors at once.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;

use nova_proto::hello::MAX_TARGET_LEN;
use serde::{Deserialize, Serialize};

/// The transport between the guest and its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum HostLink {
    /// `AF_VSOCK`, for a microVM.
    Vsock {
        /// The only CID allowed to connect to the relay. The host's is 2.
        host_cid: u32,
    },
    /// Unix sockets `host_<port>` and `guest_<port>`, for a process guest.
    Unix {
        /// The directory that contains the sockets.
        dir: PathBuf,
    },
}

/// A target in the guest that the supervisor may connect to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IngressTarget {
    /// A TCP port of the app on 127.0.0.1.
    Tcp(u16),
    /// A Unix socket of the app, given as a file name in the socket directory.
    Socket(String),
}

/// A destination that has a dedicated address inside the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Dependency {
    /// The host name that the app uses and the policy matches.
    pub host: String,
    /// The destination port, which the relay also listens on.
    pub port: u16,
    /// The relay's listen address for this dependency, in 127.0.0.0/8.
    pub guest_ip: Ipv4Addr,
    /// File name of its egress socket. Defaults to `<host>_<port>.sock`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket: Option<String>,
}

impl Dependency {
    /// Returns the `host:port` target sent in the hello.
    pub fn target(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// Returns the address that the app connects to.
    pub(crate) fn listen_addr(&self) -> SocketAddrV4 {
        SocketAddrV4::new(self.guest_ip, self.port)
    }

    pub(crate) fn socket_name(&self) -> String {
        self.socket.clone().unwrap_or_else(|| format!("{}_{}.sock", self.host, self.port))
    }
}

/// A Unix socket that the app may connect to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EgressSocket {
    /// The file name in the egress socket directory.
    pub name: String,
    /// The dependency's `host:port` target, or `None` for the general proxy socket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dependency: Option<String>,
}

/// All validation errors of a configuration, displayed one per line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid configuration:\n  {}", .0.join("\n  "))]
pub struct ConfigError(pub Vec<String>);

/// Collects validation errors.
#[derive(Debug, Default)]
pub(crate) struct Diagnostics(Vec<String>);

impl Diagnostics {
    pub(crate) fn require(&mut self, condition: bool, message: impl FnOnce() -> String) {
        if !condition {
            self.0.push(message());
        }
    }

    pub(crate) fn finish(self) -> Result<(), ConfigError> {
        if self.0.is_empty() { Ok(()) } else { Err(ConfigError(self.0)) }
    }
}

/// Returns whether `text` has only host name characters, so that it cannot inject a hosts file line or a target field.
pub(crate) fn is_host_name(text: &str) -> bool {
    (1..=253).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'))
}

/// Returns whether `text` is a single path segment that fits in a hello.
pub(crate) fn is_socket_name(text: &str) -> bool {
    (1..=MAX_TARGET_LEN).contains(&text.len())
        && !matches!(text, "." | "..")
        && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/')
}

/// Serde adapter that encodes the boot token as 32 hex digits.
pub(crate) mod token_hex {
    use nova_proto::ids::BootToken;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(token: &BootToken, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format!("{:032x}", u128::from_be_bytes(token.0)))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BootToken, D::Error> {
        let text = String::deserialize(deserializer)?;
        parse(&text).ok_or_else(|| D::Error::custom("boot_token must be 32 hex digits"))
    }

    /// Parses a token. The input is secret and must never appear in an error.
    pub(crate) fn parse(text: &str) -> Option<BootToken> {
        if text.len() != 32 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        Some(BootToken(u128::from_str_radix(text, 16).ok()?.to_be_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_32_hex_digit_token() {
        for bad in ["", "00", "+0000000000000000000000000000000", "0g000000000000000000000000000000", &"0".repeat(33)] {
            assert_eq!(token_hex::parse(bad), None, "{bad}");
        }
        let token = token_hex::parse("000102030405060708090A0b0c0d0e0f").unwrap();
        assert_eq!(token.0, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]);
    }

    #[test]
    fn rejects_delimiters_in_names() {
        for bad in ["", "a b", "a\n", "a:1", "a/b", "é"] {
            assert!(!is_host_name(bad), "{bad:?}");
        }
        for bad in ["", ".", "..", "a/b", "/a", "a b", "a\n", "é"] {
            assert!(!is_socket_name(bad), "{bad:?}");
        }
        assert!(is_host_name("db.t.nova") && is_socket_name("app.sock"));
    }
}
