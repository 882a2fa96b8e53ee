//! The JSON schema of profiles, for editors.

use serde_json::Value as Json;

/// The schema.
///
/// # Errors
/// When it is no JSON, which a test would have told.
pub fn schema() -> serde_json::Result<Json> {
    serde_json::from_str(include_str!("schema.json"))
}
