//! `syscalls.toml` as a serializable type, for the programs that generate it.
//!
//! Each field is the key of the same name in `docs/reference/syscalls.md`. A field that is `None` is left out of the
//! file, and so is a section without keys. `Deserialize` is for reading a generated file back; only
//! [`Config`](crate::Config) accepts every form that an operator may write, and validates it.

#[cfg(test)]
mod tests;

use std::path::PathBuf;

use nova_daemon::config::file::{AdminSection, DurationValue, FilesSection, MetricsSection, SandboxSection, is_empty};
use serde::{Deserialize, Serialize};

/// The contents of `syscalls.toml`, without defaults or validation.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConfigFile {
    #[serde(skip_serializing_if = "is_empty")]
    pub node: NodeSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub endpoints: EndpointsSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub profiles: ProfilesSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub recording: RecordingSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub guests: GuestsSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub audit: AuditSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub admin: AdminSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub metrics: MetricsSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub sandbox: SandboxSection,
    #[serde(skip_serializing_if = "is_empty")]
    pub files: FilesSection,
}

/// The `[node]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeSection {
    pub id: Option<String>,
    pub mode: Option<Mode>,
    pub record: Option<bool>,
    pub hold: Option<DurationValue>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
}

/// The `[endpoints]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointsSection {
    pub file: Option<PathBuf>,
}

/// The `[profiles]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProfilesSection {
    pub dir: Option<PathBuf>,
    pub keys: Option<PathBuf>,
    pub bundle: Option<PathBuf>,
    pub serials: Option<PathBuf>,
}

/// The `[recording]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecordingSection {
    pub dir: Option<PathBuf>,
}

/// The `[guests]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GuestsSection {
    pub root: Option<PathBuf>,
    pub vsock: Option<bool>,
    pub port: Option<u32>,
}

/// The `[audit]` section.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditSection {
    pub file: Option<PathBuf>,
    pub required: Option<bool>,
    pub rotate_bytes: Option<u64>,
    pub retain_bytes: Option<u64>,
    pub retain_days: Option<u32>,
    pub retain_min_hours: Option<u32>,
    pub bytes_per_hour: Option<u64>,
}

/// A value of `[node] mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    Production,
    /// Allows `record` and `hold`.
    Dev,
}
