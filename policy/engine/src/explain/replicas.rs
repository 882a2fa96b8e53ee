//! Describes the choice of address in an audit record.

use serde_json::Value;

/// Returns one sentence for each address that the call did not use, and then one for the last address that it tried.
/// They are not escaped.
pub fn describe_addresses(record: &Value) -> Vec<String> {
    let skipped = record["dest_skipped"].as_array().map_or(&[][..], Vec::as_slice);
    let describe = |entry: &Value| {
        let text = |field: &str| entry[field].as_str().unwrap_or_default();
        let action = match text("action") {
            "ejected" => "failed and was ejected",
            "retried" => "did not process the request",
            _ => "was skipped",
        };
        format!("{} {action} ({}).", text("addr"), [text("reason"), text("detail")].join(" ").trim_end())
    };

    let chosen = record["dest_addr"].as_str().filter(|addr| skipped.last().is_none_or(|last| last["addr"] != *addr));
    skipped.iter().map(describe).chain(chosen.map(|addr| format!("The chosen address was {addr}."))).collect()
}
