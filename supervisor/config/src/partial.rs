//! Templates and overrides, which an operator writes and an agent completes.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use nova_daemon::config::file::merge;
use serde::de::DeserializeOwned;
use toml::{Table, Value};

use crate::file::{ConfigFile, IdentitySourceKind, RouteMode, SectionName};

/// A `supervisor.toml` that is valid TOML, but may be incomplete or have other errors.
///
/// It keeps every key as written, including unknown ones, so that the supervisor reports them. An accessor returns
/// `None` if its own key is absent or invalid, and ignores all other keys.
#[derive(Debug, Clone, Default)]
pub struct PartialConfig(Table);

/// An error reading or completing a [`PartialConfig`].
#[derive(Debug, thiserror::Error)]
pub enum PartialConfigError {
    /// The text is not valid TOML.
    #[error(transparent)]
    Parse(#[from] toml::de::Error),
    /// A value has no TOML form, such as a path that is not UTF-8.
    #[error(transparent)]
    Serialize(#[from] toml::ser::Error),
    /// The name of a section holds another kind of value.
    #[error("{0} must be a table: use [{0}]")]
    NotATable(String),
}

impl PartialConfig {
    /// Overrides the keys that `settings` has, and keeps the others.
    ///
    /// # Errors
    /// Fails rather than replace a value that is in the place of one of those sections.
    pub fn with_overrides(mut self, settings: &ConfigFile) -> Result<Self, PartialConfigError> {
        let settings = Table::try_from(settings)?;
        for (name, section) in &settings {
            if section.is_table() && self.0.get(name).is_some_and(|value| !value.is_table()) {
                return Err(PartialConfigError::NotATable(name.clone()));
            }
        }

        merge(&mut self.0, settings);
        Ok(self)
    }

    /// Adds those keys of `defaults` that are absent. Lists are not combined.
    pub fn with_defaults(self, defaults: &ConfigFile) -> Result<Self, PartialConfigError> {
        let mut table = Table::try_from(defaults)?;
        merge(&mut table, self.0);
        Ok(Self(table))
    }

    /// Removes a section with all of its keys.
    pub fn remove(&mut self, section: SectionName) {
        self.0.remove(section.as_ref());
    }

    /// Returns `[identity] source`.
    pub fn identity_source(&self) -> Option<IdentitySourceKind> {
        self.get(SectionName::Identity, "source")
    }

    /// Returns `[identity] trust_domain`.
    pub fn trust_domain(&self) -> Option<String> {
        self.get(SectionName::Identity, "trust_domain")
    }

    /// Returns `[routes] mode`, or the supervisor's default if the key is absent.
    pub fn route_mode(&self) -> Option<RouteMode> {
        match self.value(SectionName::Routes, "mode") {
            Some(mode) => mode.clone().try_into().ok(),
            None => Some(RouteMode::External),
        }
    }

    /// Returns `[admin] socket`, which may be relative. `syscalls.toml` has the same section.
    pub fn admin_socket(&self) -> Option<PathBuf> {
        self.get(SectionName::Admin, "socket")
    }

    /// Returns `[metrics] listen`.
    pub fn metrics_listen(&self) -> Option<SocketAddr> {
        self.get(SectionName::Metrics, "listen")
    }

    /// Returns `[sandbox] allow_no_landlock`.
    pub fn allow_no_landlock(&self) -> Option<bool> {
        self.get(SectionName::Sandbox, "allow_no_landlock")
    }

    fn get<T: DeserializeOwned>(&self, section: SectionName, key: &str) -> Option<T> {
        self.value(section, key)?.clone().try_into().ok()
    }

    fn value(&self, section: SectionName, key: &str) -> Option<&Value> {
        self.0.get(section.as_ref())?.get(key)
    }
}

impl FromStr for PartialConfig {
    type Err = PartialConfigError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(text.parse()?))
    }
}

impl fmt::Display for PartialConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> PartialConfig {
        text.parse().unwrap()
    }

    fn node_settings() -> ConfigFile {
        let mut settings = ConfigFile::default();
        settings.node.slot = Some(0);
        settings.node.workers = Some(2);
        settings
    }

    #[test]
    fn overrides_keep_unknown_keys() {
        let config = parse("typo.a = 1\nnode = {slot = 1, typo = 1}").with_overrides(&node_settings()).unwrap();
        assert_eq!(config.0, parse("typo.a = 1\nnode = {slot = 0, typo = 1, workers = 2}").0);
    }

    #[test]
    fn defaults_keep_invalid_values() {
        let config = parse("node = {slot = 'b', typo = 1}").with_defaults(&node_settings()).unwrap();
        assert_eq!(config.0, parse("node = {slot = 'b', typo = 1, workers = 2}").0);
    }

    #[test]
    fn reads_keys_despite_other_errors() {
        let mut settings = ConfigFile::default();
        settings.identity.source = Some(IdentitySourceKind::Spire);
        settings.identity.trust_domain = Some("prod.example".to_owned());
        settings.routes.mode = Some(RouteMode::Managed);
        settings.admin.socket = Some("admin.sock".into());
        settings.sandbox.allow_no_landlock = Some(true);

        let config = parse("node = 1\nidentity.dir = false").with_overrides(&settings).unwrap();
        assert_eq!(config.identity_source(), settings.identity.source);
        assert_eq!(config.trust_domain(), settings.identity.trust_domain);
        assert_eq!(config.route_mode(), settings.routes.mode);
        assert_eq!(config.admin_socket(), settings.admin.socket);
        assert_eq!(config.allow_no_landlock(), settings.sandbox.allow_no_landlock);
    }
}
