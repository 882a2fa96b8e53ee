//! Fuzzes header sanitization. No supervisor-reserved header may survive in any spelling. A trace ID must be the one
//! in `traceparent`.
#![no_main]

use http::{HeaderMap, HeaderName, HeaderValue};
use libfuzzer_sys::fuzz_target;
use nova_supervisor::protocol::headers::{XFCC, strip_request_headers, strip_response_headers, strip_trailers};
use nova_supervisor::protocol::trace_context::TraceId;

fuzz_target!(|data: &[u8]| {
    check_trace_id(data);
    let headers = parse(data);
    let mut request = headers.clone();
    strip_request_headers(&mut request);
    assert!(request.keys().all(|name| !is_reserved(name)));

    let mut response = headers.clone();
    let mut trailers = headers;
    strip_response_headers(&mut response);
    assert!(response.keys().all(|name| !normalize(name).starts_with("x-nova-") && normalize(name) != XFCC.as_str()));
    strip_trailers(&mut trailers);
    assert!(trailers.keys().all(|name| !is_reserved(name)));
});

/// Overlays a valid `traceparent` with `data`, since random input would almost never get past the length checks.
fn check_trace_id(data: &[u8]) {
    let mut value = data.to_vec();
    value.extend(b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".iter().skip(data.len()));
    let Ok(field) = HeaderValue::from_bytes(&value) else { return };
    if let Some(id) = TraceId::from_headers(&HeaderMap::from_iter([(HeaderName::from_static("traceparent"), field)])) {
        assert_eq!(id.to_string().as_bytes(), &value[3..35]);
    }
}

/// Parses `name: value` lines, skipping invalid ones.
fn parse(data: &[u8]) -> HeaderMap {
    let fields = data.split(|&byte| byte == b'\n').filter_map(|line| {
        let colon = line.iter().position(|&byte| byte == b':')?;
        let name = HeaderName::from_bytes(&line[..colon]).ok()?;
        Some((name, HeaderValue::from_bytes(&line[colon + 1..]).ok()?))
    });

    let mut headers = HeaderMap::new();
    for (name, value) in fields.take(1000) {
        headers.append(name, value);
    }

    headers
}

fn is_reserved(name: &HeaderName) -> bool {
    let name = normalize(name);
    ["x-nova-", "x-spiffe-", "x-forwarded-", "client-cert", "proxy-"].iter().any(|prefix| name.starts_with(prefix))
        || ["forwarded", "spiffe-id", "x-real-ip", "connection", "upgrade"].contains(&&*name)
}

/// Normalizes a name like a CGI-style server, which maps all separators to the same character.
fn normalize(name: &HeaderName) -> String {
    name.as_str().chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect()
}
