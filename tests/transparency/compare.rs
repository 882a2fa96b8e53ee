//! Whether a client saw the same, and what is the first thing that it did not.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// Fields of one connection, which end at each hop, and what differs from one answer to the next.
const IGNORED_HEADERS: [&str; 10] = [
    "connection",
    "keep-alive",
    "transfer-encoding",
    "te",
    "upgrade",
    "http2-settings",
    "proxy-connection",
    "trailer",
    "alt-svc",
    "date",
];
/// What we tell an app of its caller, and the name that it was called by.
const PROXY_MANAGED_HEADERS: [&str; 6] =
    ["host", "x-forwarded-for", "x-forwarded-proto", "x-forwarded-host", "x-forwarded-client-cert", "expect"];

/// The first difference of each call that has one, in words.
pub(crate) fn differences(direct: &[Value], proxied: &[Value]) -> Vec<String> {
    let mut names: Vec<&Value> = Vec::new();
    for result in direct.iter().chain(proxied) {
        if !names.contains(&&result["call"]) {
            names.push(&result["call"]);
        }
    }
    let compare_request = |name: &Value| {
        let views_for =
            |results: &[Value]| -> Vec<ResponseView> { results.iter().filter(|result| result["call"] == *name).map(to_view).collect() };
        let (direct, proxied) = (views_for(direct), views_for(proxied));
        compare_views(&direct, &proxied).map(|difference| format!("{}: {difference}", name.as_str().unwrap_or_default()))
    };
    names.into_iter().filter_map(compare_request).collect()
}

/// What counts of an answer, by name.
type ResponseView = BTreeMap<String, String>;

fn compare_views(direct: &[ResponseView], proxied: &[ResponseView]) -> Option<String> {
    if direct.len() != proxied.len() {
        return Some(format!("{} answers directly, {} through", direct.len(), proxied.len()));
    }
    let expected = direct.first()?;
    if let Some(error) = expected.get("error") {
        return Some(format!("not even answered directly: {error}"));
    }
    if let Some(mismatch) = direct.iter().find_map(|other| first_difference(expected, other)) {
        return Some(format!("not even equal directly: {mismatch}"));
    }
    let mismatches: Vec<String> = proxied.iter().filter_map(|actual| first_difference(expected, actual)).collect();
    let first = mismatches.first()?;
    Some(if direct.len() == 1 { first.clone() } else { format!("{} of {}: {first}", mismatches.len(), direct.len()) })
}

fn first_difference(direct: &ResponseView, proxied: &ResponseView) -> Option<String> {
    // Whoever got an error got nothing else that is worth a word.
    let mut names: Vec<&String> = direct.keys().chain(proxied.keys()).collect::<BTreeSet<_>>().into_iter().collect();
    names.sort_by_key(|name| (*name != "error", *name != "status"));
    let missing = "nothing".to_owned();
    names.into_iter().find_map(|name| {
        let (direct_value, proxied_value) = (direct.get(name).unwrap_or(&missing), proxied.get(name).unwrap_or(&missing));
        // HTTP/2 has no reason phrases, and what has no announced length may get one.
        let is_equivalent = direct_value == proxied_value
            || (name == "reason" && (is_http2(direct) || is_http2(proxied)))
            || name == "version"
            || (name == "field content-length" && *direct_value == missing)
            || (name == "arrived field content-length" && (*direct_value == missing || is_bodyless_request(direct)))
            || (["error", "failed"].contains(&name.as_str()) && *direct_value != missing && *proxied_value != missing);
        (!is_equivalent).then(|| format!("{name} is {} directly, {} through", truncate(direct_value), truncate(proxied_value)))
    })
}

/// Whether nobody expects a body of the request: that it has none says nothing.
fn is_bodyless_request(view: &ResponseView) -> bool {
    let method = view.get("method that arrived").map_or("", |method| method.trim_matches('"'));
    ["GET", "HEAD", "DELETE", "OPTIONS"].contains(&method)
        && view.get("length that arrived").is_some_and(|length| length == "0")
}

/// Which has no reason phrases.
fn is_http2(view: &ResponseView) -> bool {
    view.get("version").is_some_and(|version| version == "2")
}

fn to_view(result: &Value) -> ResponseView {
    let mut view = ResponseView::new();
    for (name, value) in result.as_object().into_iter().flatten() {
        // A client that speaks HTTP/1.1 asks for a 100, one of HTTP/2 sends its body without it.
        let is_only_continue = name == "early" && value.as_array().is_some_and(|codes| codes.iter().all(|code| *code == 100));
        let is_empty = is_only_continue || value.is_null() || value == "" || value.as_array().is_some_and(Vec::is_empty);
        if !is_empty && !["call", "fields", "trailers", "text"].contains(&name.as_str()) {
            view.insert(name.clone(), value.to_string());
        }
    }
    add_headers(&mut view, "field", &result["fields"], &[]);
    add_headers(&mut view, "trailer", &result["trailers"], &[]);
    if let Some(received) = result["text"].as_str().and_then(|text| serde_json::from_str::<Value>(text).ok()) {
        // What arrived names its caller, so its bytes differ.
        view.retain(|name, _| !["sum", "length", "field content-length"].contains(&name.as_str()));
        for name in ["method", "path", "query", "length", "sum"] {
            view.insert(format!("{name} that arrived"), received[name].to_string());
        }
        add_headers(&mut view, "arrived field", &received["fields"], &PROXY_MANAGED_HEADERS);
        add_headers(&mut view, "arrived trailer", &received["trailers"], &[]);
    }
    view
}

fn add_headers(view: &mut ResponseView, kind: &str, fields: &Value, ignored: &[&str]) {
    for field in fields.as_array().into_iter().flatten() {
        let name = field[0].as_str().unwrap_or_default().to_lowercase();
        if !IGNORED_HEADERS.contains(&name.as_str()) && !ignored.contains(&name.as_str()) {
            let values = view.entry(format!("{kind} {name}")).or_default();
            values.push_str(field[1].as_str().unwrap_or_default());
            values.push('\n');
        }
    }
}

fn truncate(text: &str) -> String {
    let text = text.trim_end();
    match text.char_indices().nth(100) {
        Some((end, _)) => format!("{:?}... ({} bytes)", &text[..end], text.len()),
        None => format!("{text:?}"),
    }
}
