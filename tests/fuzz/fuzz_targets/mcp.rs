//! Fuzzes the MCP parser. A parser that keeps the last duplicate and ignores case must find the same method and tool.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nova_supervisor::protocol::mcp::parse_body;
use serde_json::Value;

fuzz_target!(|data: &[u8]| {
    let Ok(request) = parse_body(data) else { return };
    // A tree has limits on depth, numbers and surrogates that skipped arguments do not have.
    let Ok(tree) = serde_json::from_slice::<Value>(data) else { return };

    assert!(tree.is_object());
    assert!(members(&tree, "method").all(|method| *method == *request.message.method));
    assert_eq!(tree["method"] == "tools/call", request.message.tool.is_some());

    if let Some(tool) = request.message.tool {
        let names: Vec<_> = members(&tree, "params").flat_map(|params| members(params, "name")).collect();
        assert_eq!(names, [&Value::from(&*tool)]);
    }
});

fn members<'a>(object: &'a Value, name: &str) -> impl Iterator<Item = &'a Value> {
    let all = object.as_object().into_iter().flatten();
    all.filter(move |(key, _)| key.to_uppercase().eq_ignore_ascii_case(name)).map(|(_, value)| value)
}
