//! Validation helpers for the configurations of `nova-init`, the relay and the forwarder.

use nova_proto::hello::MAX_TARGET_LEN;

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

#[cfg(test)]
mod tests {
    use super::*;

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
