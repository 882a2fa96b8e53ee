//! Where nova-init gets its configuration.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// What `--config` says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A file; `-` is standard input.
    File(PathBuf),
    /// Somebody pushes it.
    Pushed(Place),
}

/// Where a configuration can be pushed to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    /// A port of AF_VSOCK, for the host alone.
    Vsock(u32),
    /// A Unix socket, in a process guest.
    Unix(PathBuf),
}

/// No port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("after vsock: comes a port, as in vsock:15079")]
pub struct BadPort;

impl FromStr for Source {
    type Err = BadPort;

    fn from_str(text: &str) -> Result<Self, BadPort> {
        if let Some(port) = text.strip_prefix("vsock:") {
            return port.parse().map(|port| Self::Pushed(Place::Vsock(port))).map_err(|_| BadPort);
        }
        Ok(match text.strip_prefix("unix:") {
            Some(path) => Self::Pushed(Place::Unix(path.into())),
            None => Self::File(text.into()),
        })
    }
}

impl fmt::Display for Place {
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
    fn a_source_is_a_file_unless_it_says_otherwise() {
        for (text, source) in [
            ("/nova/guest.json", Source::File("/nova/guest.json".into())),
            ("-", Source::File("-".into())),
            ("vsock:15079", Source::Pushed(Place::Vsock(15079))),
            ("unix:/run/nova/push", Source::Pushed(Place::Unix("/run/nova/push".into()))),
        ] {
            assert_eq!(text.parse(), Ok(source), "{text}");
        }
        for bad in ["vsock:", "vsock:x", "vsock:4294967296", "vsock:2:15079"] {
            assert_eq!(bad.parse::<Source>(), Err(BadPort), "{bad}");
        }
    }
}
