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

    /// Converts the token to JSON infallibly.
    pub(super) fn to_json(&self) -> serde_json::Value {
        let mut map = serde_json::Map::new();
        map.insert("issuer".to_owned(), (&*self.issuer).into());
        if let Some(subject) = &self.subject {
            map.insert("subject".to_owned(), (&**subject).into());
        }
        if !self.claims.is_empty() {
            let values = |list: &Vec<Arc<str>>| list.iter().map(|text| serde_json::Value::from(&**text)).collect();
            let claims = self.claims.iter().map(|(name, list)| (name.to_string(), values(list)));
            map.insert("claims".to_owned(), serde_json::Value::Object(claims.collect()));
        }
        serde_json::Value::Object(map)
    }
}
