//! The JSON schema of rules files, for editors: what `schema.json` says of their frame, and what each condition says of its keys.

use nova_engine::condition::Block;
use serde_json::Value as Json;

/// The schema.
///
/// # Errors
/// When the frame is no JSON, which a test would have told.
pub fn schema() -> serde_json::Result<Json> {
    let mut schema: Json = serde_json::from_str(include_str!("schema.json"))?;
    for (name, block) in [("rule", Block::Rule), ("from", Block::From), ("http", Block::Http)] {
        for key in block.keys() {
            schema["$defs"][name]["properties"][key.name] = (key.schema)();
        }
    }
    Ok(schema)
}
