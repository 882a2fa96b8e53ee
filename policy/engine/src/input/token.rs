//! Verified bearer tokens as policy input.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The issuer, subject and claims of a token whose signature, audience and validity period have been verified.
///
/// Claims that no rule references may be omitted.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Token {
    /// The `iss` claim.
    pub issuer: Arc<str>,
    /// The `sub` claim, if present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Arc<str>>,
    /// Values by claim name. A single value is a list of one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub claims: BTreeMap<Arc<str>, Vec<Arc<str>>>,
}

impl Token {
    /// Returns the values of a claim, or an empty slice if it is absent.
    pub fn claim(&self, name: &str) -> &[Arc<str>] {
        self.claims.get(name).map(Vec::as_slice).unwrap_or_default()
    }
}
