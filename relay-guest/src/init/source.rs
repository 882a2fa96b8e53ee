//! Parsing of the `--config` argument.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// The source of the guest configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigSource {
    /// A file, or stdin if the path is `-`.
    File(PathBuf),
    /// A socket on which the node agent pushes the configuration.
    Pushed(PushAddress),
}

/// The address on which `nova-init` listens for a pushed configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PushAddress {
    /// An `AF_VSOCK` port that only the host may connect to.
    Vsock(u32),
    /// A Unix socket, in a process guest.
    Unix(PathBuf),
}

/// The text after `vsock:` is not a port number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid vsock port, expected a value such as vsock:15079")]
pub struct InvalidPortError;

impl FromStr for ConfigSource {
    type Err = InvalidPortError;

    fn from_str(text: &str) -> Result<Self, InvalidPortError> {
        if let Some(port) = text.strip_prefix("vsock:") {
            return port.parse().map(|port| Self::Pushed(PushAddress::Vsock(port))).map_err(|_| InvalidPortError);
        }
        Ok(match text.strip_prefix("unix:") {
            Some(path) => Self::Pushed(PushAddress::Unix(path.into())),
            None => Self::File(text.into()),
        })
    }
}

impl fmt::Display for PushAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Vsock(port) => write!(f, "vsock:{port}"),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_config_source() {
        for (text, source) in [
            ("/nova/guest.json", ConfigSource::File("/nova/guest.json".into())),
            ("-", ConfigSource::File("-".into())),
            ("vsock:15079", ConfigSource::Pushed(PushAddress::Vsock(15079))),
            ("unix:/run/nova/push", ConfigSource::Pushed(PushAddress::Unix("/run/nova/push".into()))),
        ] {
            assert_eq!(text.parse(), Ok(source), "{text}");
        }
        for bad in ["vsock:", "vsock:x", "vsock:4294967296", "vsock:2:15079"] {
            assert_eq!(bad.parse::<ConfigSource>(), Err(InvalidPortError), "{bad}");
        }
    }
}
