//! Describes the choice of address in an audit record.

use serde_json::Value;

/// Returns one sentence for each address that the call did not use, and then one for the last address that it tried.
/// They are not escaped.
pub fn describe_addresses(record: &Value) -> Vec<String> {
    let skipped = record["dest_skipped"].as_array().map_or(&[][..], Vec::as_slice);
    let mut lines: Vec<String> = skipped.iter().map(describe_skipped).collect();

    if let Some(addr) = record["dest_addr"].as_str()
        && skipped.last().is_none_or(|last| last["addr"] != addr)
    {
        lines.push(format!("The chosen address was {addr}."));
    }

    lines
}

fn describe_skipped(entry: &Value) -> String {
    let text = |field: &str| entry[field].as_str().unwrap_or_default();
    let action = match text("action") {
        "ejected" => "failed and was ejected",
        "retried" => "did not process the request",
        _ => "was skipped",
    };
    format!("{} {action} ({}).", text("addr"), [text("reason"), text("detail")].join(" ").trim_end())
}
