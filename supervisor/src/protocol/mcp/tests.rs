use proptest::prelude::*;
use proptest::sample::select;

use super::*;

const JSON: (&str, &str) = ("content-type", "application/json");

fn call(params: &str) -> String {
    format!(r#"{{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{{{params}}}}}"#)
}

fn post(fields: &[(&str, &str)], body: &str) -> Result<McpRequest, McpError> {
    let headers: http::HeaderMap =
        fields.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
    parse(&Method::POST, &headers, body.as_bytes())
}

#[test]
fn reads_each_kind_of_message() {
    for (members, message, id) in [
        (r#""id":"a","method":"tools\/call","params":{"n\u0061me":"re\u0061d"}"#, McpMessage::call("read"), json!("a")),
        (r#""params":{"name":"read"},"method":"tools/call""#, McpMessage::call("read"), Value::Null),
        (r#""id":-1,"method":"prompts/get","params":{"name":"p"}"#, McpMessage::new("prompts/get"), json!(-1)),
        (r#""id":0,"method":"ping","params":null"#, McpMessage::new("ping"), json!(0)),
        (r#""id":1,"result":{"method":"x"}"#, McpMessage::new(McpMessage::RESPONSE), Value::Null),
    ] {
        let body = format!(r#" {{"jsonrpc":"2.0",{members}}} "#);
        assert_eq!(parse_body(body.as_bytes()), Ok(McpRequest { message, id }), "{body}");
    }
}

#[test]
fn accepts_any_arguments() {
    let nested = "[".repeat(100_000) + &"]".repeat(100_000);
    let body = call(&format!(r#""name":"read","arguments":{{"name":1e999,"Name":"\ud83d","name":{nested}}}"#));
    assert_eq!(parse_body(body.as_bytes()).unwrap().message, McpMessage::call("read"));
}

#[test]
fn rejects_ambiguous_mcp_bodies() {
    let read = call(r#""name":"read""#);
    let with_member = |member: &str| read.replacen('{', &format!("{{{member},"), 1);

    for (body, error) in [
        (call(r#""name":"read","name":"delete""#), McpError::Envelope),
        (call(r#""name":"read","n\u0061me":"delete""#), McpError::Envelope),
        (call(r#""name":"read","Name":"delete""#), McpError::Envelope),
        (call(r#""name\u0000x":"delete","name":"read""#), McpError::Envelope),
        (call(r#""name":["read"]"#), McpError::Envelope),
        (with_member(r#""m\u0065thod":"ping""#), McpError::Envelope),
        (with_member(r#""param\u017f":{"name":"delete"}"#), McpError::Envelope),
        (with_member(r#""result":null"#), McpError::Envelope),
        (format!("[{read}]"), McpError::Envelope),
        (read.replace("2.0", "1.0"), McpError::Envelope),
        (call(r#""name":"read","x":NaN"#), McpError::Syntax),
        (format!("\u{feff}{read}"), McpError::Syntax),
        (read.chars().flat_map(|letter| [letter, '\0']).collect(), McpError::Syntax),
        (format!("{read}\n{read}"), McpError::Syntax),
        (String::new(), McpError::Syntax),
        (call(""), McpError::Name),
        (call(r#""name":"read\u0000""#), McpError::Name),
        (read.replace("tools/call", McpMessage::EMPTY), McpError::Name),
        (read.replace("tools/call", "notifications/../tools/call"), McpError::Name),
    ] {
        assert_eq!(parse_body(body.as_bytes()), Err(error), "{body}");
    }

    let overlong_quote = b"{\"jsonrpc\":\"2.0\",\"result\":\"\xc0\xa2\"}";
    assert_eq!(parse_body(overlong_quote), Err(McpError::Syntax));
}

#[test]
fn rejects_ambiguous_mcp_headers() {
    let read = call(r#""name":"read""#);
    assert_eq!(post(&[], &read), Err(McpError::Encoding));

    for (field, error) in [
        (("content-type", "application/json; charset=utf-7"), Some(McpError::Encoding)),
        (("content_type", "application/x-www-form-urlencoded"), Some(McpError::Encoding)),
        (("content-encoding", "gzip"), Some(McpError::Encoding)),
        (("mcp-method", "ping"), Some(McpError::HeaderMismatch)),
        (("mcp_name", "delete"), Some(McpError::HeaderMismatch)),
        (("mcp-name", "=?base64?ZGVsZXRl?="), Some(McpError::HeaderMismatch)),
        (("mcp-name", "=?base64?cmVhZA==?="), None),
        (("content-type", "Application/JSON;charset=UTF-8"), None),
    ] {
        assert_eq!(post(&[JSON, field], &read).err(), error, "{field:?}");
    }
}

proptest! {
    /// Whichever duplicate or spelling a server prefers, it finds the tool that was authorized.
    #[test]
    fn tool_has_one_reading(
        keys in prop::collection::vec(select(vec!["name", r"nam\u0065", "NAME", "na_me", "arguments", "_meta"]), 0..4),
        filler in any::<String>(),
    ) {
        let mut members = vec![format!(r#""x":{}"#, json!(filler))];
        members.extend(keys.iter().enumerate().map(|(index, key)| format!(r#""{key}":"tool-{index}""#)));
        let body = call(&members.join(","));

        let tree: Value = serde_json::from_str(&body).unwrap();
        let readings = keys.iter().filter(|key| key.starts_with(['n', 'N'])).count();
        let expected = tree["params"]["name"].as_str().filter(|_| readings == 1).map(McpMessage::call);
        prop_assert_eq!(parse_body(body.as_bytes()).ok().map(|request| request.message), expected);
    }
}
