//! The JSON Schema of profiles, for editor support.

use serde_json::Value as Json;

/// Returns the JSON Schema of a profile.
///
/// # Errors
/// Fails only if the embedded schema is not valid JSON, which tests rule out.
pub fn schema() -> serde_json::Result<Json> {
    serde_json::from_str(include_str!("schema.json"))
}
