//! The forwarder's configuration. It is passed on stdin to keep the boot token out of arguments, the environment and
//! any file that the app could read.

use std::io::{self, Read};
use std::time::Duration;

use nova_proto::guest::{HostLink, token_hex};
use nova_proto::ids::BootToken;
use nova_proto::link::SYSCALL_PORT;
use serde::{Deserialize, Serialize};

use super::socket::DEFAULT_SOCKET;
use crate::config::{ConfigError, Diagnostics};

/// Maximum size of the configuration, in bytes.
const MAX_CONFIG_SIZE: u64 = 64 * 1024;
/// Maximum length of an abstract socket name, excluding the `@`.
const MAX_NAME_LEN: usize = 107;

/// Configuration of `nova-shim forward`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForwardConfig {
    /// Token sent in the hello.
    #[serde(with = "token_hex")]
    pub boot_token: BootToken,
    /// Transport to the host.
    pub link: HostLink,
    /// Port of the node's syscall supervisor.
    #[serde(default = "default_port")]
    pub host_port: u32,
    /// Name of the abstract socket for `nova-shim exec`.
    #[serde(default = "default_socket")]
    pub socket: String,
    /// Milliseconds to wait for the node's verdict before a call is denied.
    #[serde(default = "default_verdict_timeout_ms")]
    pub verdict_timeout_ms: u64,
}

/// An error reading the forwarder configuration.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("cannot read the configuration from standard input: {0}")]
    Io(#[from] io::Error),
    #[error("invalid forwarder configuration on stdin: {0}; expected JSON with boot_token and link")]
    Json(#[from] serde_json::Error),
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
    /// Creates a configuration with defaults for all other fields.
    pub fn new(boot_token: BootToken, link: HostLink) -> Self {
        let verdict_timeout_ms = default_verdict_timeout_ms();
        Self { boot_token, link, host_port: default_port(), socket: default_socket(), verdict_timeout_ms }
    }

    /// Reads `source` to EOF, then parses and validates it.
    pub fn read(source: impl Read) -> Result<Self, ReadError> {
        let mut text = Vec::new();
        source.take(MAX_CONFIG_SIZE).read_to_end(&mut text)?;
        let config: Self = serde_json::from_slice(&text)?;

        let mut errors = Diagnostics::default();
        let name = config.socket.strip_prefix('@').unwrap_or(&config.socket);
        errors.require((1..=MAX_NAME_LEN).contains(&name.len()) && !name.contains('\0'), || {
            format!(
                "socket is not a valid abstract socket name: use {DEFAULT_SOCKET}, or @ followed by 1 to \
                 {MAX_NAME_LEN} bytes"
            )
        });

        errors.require((1..=60_000).contains(&config.verdict_timeout_ms), || {
            "verdict_timeout_ms must be 1 to 60000".into()
        });
        errors.finish()?;
        Ok(config)
    }

    pub(crate) fn verdict_timeout(&self) -> Duration {
        Duration::from_millis(self.verdict_timeout_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applies_defaults_and_redacts_token() {
        let text = format!(r#"{{"boot_token": "{}", "link": {{"unix": {{"dir": "/x"}}}}}}"#, "a5".repeat(16));
        let config = ForwardConfig::read(text.as_bytes()).unwrap();
        assert_eq!(config, ForwardConfig::new(BootToken([0xa5; 16]), HostLink::Unix { dir: "/x".into() }));
        assert!(!format!("{config:?}").contains("a5a5"));

        for invalid in [r#""socket": "@""#, r#""verdict_timeout_ms": 0"#, r#""x": 1"#] {
            let text = text.replacen('{', &format!("{{{invalid}, "), 1);
            assert!(ForwardConfig::read(text.as_bytes()).is_err(), "{text}");
        }
    }
}
