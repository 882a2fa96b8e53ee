//! The forwarder's configuration. It arrives on standard input, so neither arguments nor environment nor a file that the app could
//! read ever hold the boot token.

use std::io::{self, Read};
use std::time::Duration;

use nova_proto::ids::BootToken;
use nova_proto::link::SYSCALL_PORT;
use serde::{Deserialize, Serialize};

use super::socket::DEFAULT_SOCKET;
use crate::config::{ConfigError, HostLink, Diagnostics, token_hex};

/// Longest configuration that is read, in bytes.
const MAX_CONFIG_SIZE: u64 = 64 * 1024;
/// Longest name of an abstract socket, without its `@`.
const MAX_NAME_LEN: usize = 107;

/// What the forwarder needs to know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForwardConfig {
    /// Goes into the hello.
    #[serde(with = "token_hex")]
    pub boot_token: BootToken,
    /// The way to the host.
    pub link: HostLink,
    /// Where the node's syscall supervisor listens.
    #[serde(default = "default_port")]
    pub host_port: u32,
    /// Name of the abstract socket for `nova-shim exec`.
    #[serde(default = "default_socket")]
    pub socket: String,
    /// Milliseconds to wait for the node's verdict before a call is denied.
    #[serde(default = "default_verdict_timeout_ms")]
    pub answer_ms: u64,
}

/// Why there is no configuration.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// Standard input broke.
    #[error("cannot read the configuration from standard input: {0}")]
    Io(#[from] io::Error),
    /// Not JSON of this shape.
    #[error("standard input does not hold a configuration of the forwarder: {0}; write boot_token and link as JSON")]
    Json(#[from] serde_json::Error),
    /// Values that do not fit.
    #[error(transparent)]
    Invalid(#[from] ConfigError),
}

fn default_port() -> u32 {
    SYSCALL_PORT
}

fn default_socket() -> String {
    DEFAULT_SOCKET.to_owned()
}

fn default_verdict_timeout_ms() -> u64 {
    2000
}

impl ForwardConfig {
    /// For one boot of a guest, the rest as usual.
    #[must_use]
    pub fn new(boot_token: BootToken, link: HostLink) -> Self {
        Self { boot_token, link, host_port: default_port(), socket: default_socket(), answer_ms: default_verdict_timeout_ms() }
    }

    /// Reads to the end and checks every value.
    ///
    /// # Errors
    /// When the text is not a valid configuration.
    pub fn read(source: impl Read) -> Result<Self, ReadError> {
        let mut text = Vec::new();
        source.take(MAX_CONFIG_SIZE).read_to_end(&mut text)?;
        let config: Self = serde_json::from_slice(&text)?;
        let mut diagnostics = Diagnostics::default();
        let name = config.socket.strip_prefix('@').unwrap_or(&config.socket);
        diagnostics.require((1..=MAX_NAME_LEN).contains(&name.len()) && !name.contains('\0'), || {
            format!(
                "socket is no name of an abstract socket: write {DEFAULT_SOCKET}, or another of 1 to {MAX_NAME_LEN} bytes after the @"
            )
        });
        diagnostics.require((1..=60_000).contains(&config.answer_ms), || "answer_ms must be 1 to 60000".into());
        diagnostics.finish()?;
        Ok(config)
    }

    /// The time in which a call is answered.
    #[must_use]
    pub fn verdict_timeout(&self) -> Duration {
        Duration::from_millis(self.answer_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applies_defaults_and_redacts_token() {
        let text = format!(r#"{{"boot_token": "{}", "link": {{"unix": {{"dir": "/x"}}}}}}"#, "a5".repeat(16));
        let config = ForwardConfig::read(text.as_bytes()).expect("valid");
        assert_eq!(config, ForwardConfig::new(BootToken([0xa5; 16]), HostLink::Unix { dir: "/x".into() }));
        assert!(!format!("{config:?}").contains("a5a5"));
        for invalid in [r#""socket": "@""#, r#""answer_ms": 0"#, r#""x": 1"#] {
            let text = text.replacen('{', &format!("{{{invalid}, "), 1);
            assert!(ForwardConfig::read(text.as_bytes()).is_err(), "{text}");
        }
    }
}
