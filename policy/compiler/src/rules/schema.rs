//! The JSON Schema of rules files, for editors. Combines the skeleton in `schema.json` with the keys that each
//! condition defines.

use nova_engine::condition::Block;
use serde_json::Value as Json;

/// Returns the JSON Schema of rules files.
///
/// # Errors
/// Fails if the embedded `schema.json` is not valid JSON, which the tests rule out.
pub fn schema() -> serde_json::Result<Json> {
    let mut schema: Json = serde_json::from_str(include_str!("schema.json"))?;
    for (name, block) in [("rule", Block::Rule), ("from", Block::From), ("http", Block::Http)] {
        for key in block.keys() {
            schema["$defs"][name]["properties"][key.name] = (key.schema)();
        }
    }
    Ok(schema)
}
