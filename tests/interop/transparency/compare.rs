//! Compares direct and proxied results, and describes the first difference for each request.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// Hop-by-hop headers, and headers that vary between responses.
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
/// Request headers that the supervisor sets or consumes, including the client's identity and the host.
const PROXY_MANAGED_HEADERS: [&str; 6] =
    ["host", "x-forwarded-for", "x-forwarded-proto", "x-forwarded-host", "x-forwarded-client-cert", "expect"];

/// Returns a description of the first difference for each request that has one.
pub(crate) fn differences(direct: &[Value], proxied: &[Value]) -> Vec<String> {
    let mut names: Vec<&Value> = Vec::new();
    for result in direct.iter().chain(proxied) {
        if !names.contains(&&result["call"]) {
            names.push(&result["call"]);
        }
    }

    let compare_request = |name: &Value| {
        let views_for = |results: &[Value]| -> Vec<ResponseView> {
            results.iter().filter(|result| result["call"] == *name).map(to_view).collect()
        };
        let direct = views_for(direct);
        let proxied = views_for(proxied);
        compare_views(&direct, &proxied)
            .map(|difference| format!("{}: {difference}", name.as_str().unwrap_or_default()))
    };
    names.into_iter().filter_map(compare_request).collect()
}

/// The comparable attributes of a response, by name.
type ResponseView = BTreeMap<String, String>;

fn compare_views(direct: &[ResponseView], proxied: &[ResponseView]) -> Option<String> {
    if direct.len() != proxied.len() {
        return Some(format!("{} direct responses, {} proxied", direct.len(), proxied.len()));
    }

    let expected = direct.first()?;
    if let Some(error) = expected.get("error") {
        return Some(format!("direct request failed: {error}"));
    }
    if let Some(mismatch) = direct.iter().find_map(|other| first_difference(expected, other)) {
        return Some(format!("direct responses are inconsistent: {mismatch}"));
    }

    let mismatches: Vec<String> = proxied.iter().filter_map(|actual| first_difference(expected, actual)).collect();
    let first = mismatches.first()?;
    Some(if direct.len() == 1 { first.clone() } else { format!("{} of {}: {first}", mismatches.len(), direct.len()) })
}

fn first_difference(direct: &ResponseView, proxied: &ResponseView) -> Option<String> {
    // Compare `error` and `status` first, since they explain any other difference.
    let mut names: Vec<&String> = direct.keys().chain(proxied.keys()).collect::<BTreeSet<_>>().into_iter().collect();
    names.sort_by_key(|name| (*name != "error", *name != "status"));

    let missing = "(absent)".to_owned();
    names.into_iter().find_map(|name| {
        let direct_value = direct.get(name).unwrap_or(&missing);
        let proxied_value = proxied.get(name).unwrap_or(&missing);

        // HTTP/2 has no reason phrases, and a message without `Content-Length` may gain one.
        let is_equivalent = direct_value == proxied_value
            || (name == "reason" && (is_http2(direct) || is_http2(proxied)))
            || name == "version"
            || (name == "field content-length" && *direct_value == missing)
            || (name == "received field content-length" && (*direct_value == missing || is_bodyless_request(direct)))
            || (["error", "failed"].contains(&name.as_str()) && *direct_value != missing && *proxied_value != missing);

        (!is_equivalent)
            .then(|| format!("{name}: {} direct, {} proxied", truncate(direct_value), truncate(proxied_value)))
    })
}

/// Returns whether the request had an empty body and a method that expects none, in which case `Content-Length` is
/// irrelevant.
fn is_bodyless_request(view: &ResponseView) -> bool {
    let method = view.get("received method").map_or("", |method| method.trim_matches('"'));
    ["GET", "HEAD", "DELETE", "OPTIONS"].contains(&method)
        && view.get("received length").is_some_and(|length| length == "0")
}

fn is_http2(view: &ResponseView) -> bool {
    view.get("version").is_some_and(|version| version == "2")
}

fn to_view(result: &Value) -> ResponseView {
    let mut view = ResponseView::new();
    for (name, value) in result.as_object().into_iter().flatten() {
        // HTTP/1.1 clients wait for 100 Continue, while HTTP/2 clients send the body without it.
        let is_only_continue =
            name == "early" && value.as_array().is_some_and(|codes| codes.iter().all(|code| *code == 100));
        let is_empty =
            is_only_continue || value.is_null() || value == "" || value.as_array().is_some_and(Vec::is_empty);
        if !is_empty && !["call", "fields", "trailers", "text"].contains(&name.as_str()) {
            view.insert(name.clone(), value.to_string());
        }
    }

    add_headers(&mut view, "field", &result["fields"], &[]);
    add_headers(&mut view, "trailer", &result["trailers"], &[]);

    if let Some(received) = result["text"].as_str().and_then(|text| serde_json::from_str::<Value>(text).ok()) {
        // The echoed request includes the client's identity, so the response body differs.
        view.retain(|name, _| !["sum", "length", "field content-length"].contains(&name.as_str()));
        for name in ["method", "path", "query", "length", "sum"] {
            view.insert(format!("received {name}"), received[name].to_string());
        }
        add_headers(&mut view, "received field", &received["fields"], &PROXY_MANAGED_HEADERS);
        add_headers(&mut view, "received trailer", &received["trailers"], &[]);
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
