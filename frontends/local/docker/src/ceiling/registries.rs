//! The repositories that pulls and builds may use.

use std::str::FromStr;

use oci_spec::distribution::Reference;

/// A registry, or the repositories below a path in it, written `HOST[:PORT][/PATH]`.
#[derive(Debug, Clone)]
pub struct RegistryScope {
    /// Ends with a slash, so that it matches only whole segments.
    prefix: String,
}

impl RegistryScope {
    pub(crate) fn contains(&self, image: &Reference) -> bool {
        format!("{}/{}/", image.registry(), image.repository()).starts_with(&self.prefix)
    }
}

impl FromStr for RegistryScope {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let scope = Self { prefix: format!("{}/", text.trim_end_matches('/')) };
        match format!("{}a/b", scope.prefix).parse() {
            Ok(image) if scope.contains(&image) => Ok(scope),
            _ => Err("expected a registry and optionally a path, such as docker.io or ghcr.io/acme"),
        }
    }
}
