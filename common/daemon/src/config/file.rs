//! Serializable forms of the sections that all daemons share, for programs that generate a configuration.
//!
//! A field that is `None` is left out of the file.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

/// The `[admin]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AdminSection {
    /// Path of the admin socket.
    pub socket: Option<PathBuf>,
}

/// The `[files]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FilesSection {
    /// Interval at which watched files are checked while nothing changes.
    pub poll_interval: Option<DurationValue>,
}

/// The `[metrics]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetricsSection {
    /// The address of the server in slot 0.
    pub listen: Option<SocketAddr>,
    /// The networks of the permitted clients.
    pub allow_from: Option<Vec<IpNet>>,
}

/// The `[sandbox]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SandboxSection {
    /// Whether the daemon may run as uid 0.
    pub allow_root: Option<bool>,
    /// Whether the daemon may run with seccomp alone on a kernel without Landlock.
    pub allow_no_landlock: Option<bool>,
    /// Additional files and directories that the daemon may read.
    pub read: Option<Vec<PathBuf>>,
}

/// A duration that is written as a string such as `"10s"`, to the millisecond.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DurationValue(pub Duration);

impl From<DurationValue> for String {
    fn from(DurationValue(duration): DurationValue) -> Self {
        // humantime's own format can exceed the length that `value::duration` accepts.
        if duration.subsec_millis() == 0 {
            format!("{}s", duration.as_secs())
        } else {
            format!("{}ms", duration.as_millis())
        }
    }
}

impl TryFrom<String> for DurationValue {
    type Error = humantime::DurationError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        humantime::parse_duration(&text).map(Self)
    }
}

/// Returns whether a section has no keys, for `#[serde(skip_serializing_if)]`.
pub fn is_empty<T: Default + PartialEq>(section: &T) -> bool {
    *section == T::default()
}

/// Merges tables recursively. Any other value in `extra` replaces the one in `table`.
pub fn merge(table: &mut Table, extra: Table) {
    for (key, value) in extra {
        match (table.get_mut(&key), value) {
            (Some(Value::Table(section)), Value::Table(value)) => merge(section, value),
            (_, value) => {
                table.insert(key, value);
            }
        }
    }
}
