//! The parameters of a CNI invocation.

use std::ffi::OsString;

use super::error::{CniError, ErrorCode};

/// Parameters passed by the container runtime in environment variables.
#[derive(Debug, Clone, Default)]
pub struct CniArgs {
    /// `CNI_COMMAND`
    pub command: String,
    /// `CNI_CONTAINERID`
    pub container: String,
    /// `CNI_NETNS`
    pub namespace: String,
    /// `CNI_IFNAME`
    pub interface: String,
    /// `CNI_ARGS`
    pub extra: String,
    /// `CNI_PATH`
    pub path: OsString,
}

impl CniArgs {
    /// Reads the parameters from the process environment.
    pub fn from_environment() -> Self {
        let env_var = |name| std::env::var(name).unwrap_or_default();
        Self {
            command: env_var("CNI_COMMAND"),
            container: env_var("CNI_CONTAINERID"),
            namespace: env_var("CNI_NETNS"),
            interface: env_var("CNI_IFNAME"),
            extra: env_var("CNI_ARGS"),
            path: std::env::var_os("CNI_PATH").unwrap_or_default(),
        }
    }

    pub(super) fn check(&self, needs_namespace: bool) -> Result<(), CniError> {
        let variables = [
            ("CNI_CONTAINERID", self.container.is_empty()),
            ("CNI_IFNAME", self.interface.is_empty()),
            ("CNI_PATH", self.path.is_empty()),
            ("CNI_NETNS", needs_namespace && self.namespace.is_empty()),
        ];

        let missing: Vec<&str> =
            variables.iter().filter(|(_, is_missing)| *is_missing).map(|(name, _)| *name).collect();
        if missing.is_empty() {
            return Ok(());
        }

        let message = format!("{} missing in the environment", missing.join(", "));
        Err(CniError::new(ErrorCode::InvalidEnvironment, message)
            .with_details("the container runtime must set these variables"))
    }
}
