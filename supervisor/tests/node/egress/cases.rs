//! L7 test cases: requests and their expected outcome in each egress mode.

use super::fixture::Target;
use super::modes::{EgressMode, TestRequest};

/// The expected outcome of a request.
#[derive(Debug, Clone)]
pub(crate) enum Outcome {
    /// The request is forwarded, and the upstream's copy contains each of these strings.
    Forwarded(Vec<String>),
    /// The request is denied with this status and audit reason.
    Denied(u16, &'static str),
    /// The gRPC call is denied with this `grpc-status` and audit reason.
    GrpcDenied(u16, &'static str),
    /// The request violates HTTP/2 itself, so its stream is reset without an audit record.
    Reset,
}

pub(crate) struct Case<'a> {
    pub(crate) name: &'static str,
    pub(crate) request: TestRequest<'a>,
    pub(crate) expected: Outcome,
}

const ORDER_PATH: &str = "/v1/orders/1";

fn request(method: &'static str, path: &'static str) -> TestRequest<'static> {
    TestRequest { method, path, headers: Vec::new(), host: None, body: "" }
}

fn forwarded(parts: &[&str]) -> Outcome {
    Outcome::Forwarded(parts.iter().map(|part| (*part).to_owned()).collect())
}

/// Returns all cases for an egress mode and target.
pub(crate) fn all_cases(mode: EgressMode, target: Target) -> Vec<Case<'static>> {
    let mut cases = request_cases(target);
    cases.extend(path_cases());
    cases.extend(escaped_slash_cases(target));
    cases.extend(method_override_cases());
    cases.extend(header_cases(mode));
    cases.extend(destination_cases(mode));
    cases.extend(upgrade_cases(mode));
    cases.extend(framing_cases(mode));
    cases
}

fn request_cases(target: Target) -> Vec<Case<'static>> {
    let with_body = |body| TestRequest { body, headers: vec![("Content-Length", "5")], ..request("POST", ORDER_PATH) };
    let host = format!("host: {}\r\n", target.authority());
    let grpc = TestRequest {
        headers: vec![("Content-Type", "application/grpc"), ("Content-Length", "5"), ("TE", "trailers")],
        ..TestRequest { body: "\0\0\0\0\0", ..request("POST", "/v1.Files/Get") }
    };
    vec![
        Case {
            name: "granted",
            request: request("GET", ORDER_PATH),
            expected: Outcome::Forwarded(vec!["GET /v1/orders/1 HTTP/".into(), host]),
        },
        Case {
            name: "query",
            request: request("GET", "/v1/orders/1?a=%20&b=../c//d"),
            expected: forwarded(&["GET /v1/orders/1?a=%20&b=../c//d HTTP/"]),
        },
        Case {
            name: "unreserved",
            request: request("GET", "/v1/orders/%61"),
            expected: forwarded(&["GET /v1/orders/a HTTP/"]),
        },
        Case {
            name: "one dot",
            request: request("GET", "/v1/./orders/./1"),
            expected: forwarded(&["GET /v1/orders/1 HTTP/"]),
        },
        Case {
            name: "unescaped characters",
            request: request("GET", "/v1/orders/a|b^{\"c\"}?q={a}|^\\d"),
            expected: forwarded(&["GET /v1/orders/a%7Cb%5E%7B%22c%22%7D?q={a}|^\\d HTTP/"]),
        },
        Case { name: "head", request: request("HEAD", ORDER_PATH), expected: forwarded(&["HEAD /v1/orders/1 HTTP/"]) },
        Case {
            name: "body",
            request: with_body("hello"),
            expected: forwarded(&["POST /v1/orders/1 HTTP/", "\r\n\r\nhello"]),
        },
        Case { name: "method", request: request("DELETE", ORDER_PATH), expected: Outcome::Denied(403, "l7_mismatch") },
        Case {
            name: "method in lower case",
            request: request("get", ORDER_PATH),
            expected: Outcome::Denied(403, "l7_mismatch"),
        },
        Case { name: "path", request: request("GET", "/v1/files/1"), expected: Outcome::Denied(403, "l7_mismatch") },
        Case {
            name: "path in upper case",
            request: request("GET", "/V1/orders/1"),
            expected: Outcome::Denied(403, "l7_mismatch"),
        },
        Case { name: "grpc", request: grpc, expected: Outcome::GrpcDenied(7, "l7_mismatch") },
        Case { name: "trace", request: request("TRACE", ORDER_PATH), expected: Outcome::Denied(400, "unsupported") },
        Case { name: "track", request: request("TRACK", ORDER_PATH), expected: Outcome::Denied(400, "unsupported") },
    ]
}

fn path_cases() -> Vec<Case<'static>> {
    let bad_paths = [
        "/v1/orders/../files/1",
        "/v1/orders/%2e%2e/files/1",
        "/v1/orders/%2E./files/1",
        "/v1/orders/..;a=b/files/1",
        "/v1/orders%2f..%2ffiles",
        "/v1/orders%2f/1",
        "/v1/orders/..%5Cfiles",
        "/v1/orders/..\\files",
        "/v1/orders/%252e%252e/files",
        "/v1/orders/%00",
        "/v1/orders/%zz",
    ];
    let denied =
        |path, reason| Case { name: path, request: request("GET", path), expected: Outcome::Denied(400, reason) };
    let mut cases: Vec<_> = bad_paths.map(|path| denied(path, "bad_path")).into();
    // A rule can opt in to these paths, but none of the test rules does.
    cases.extend(["/v1//orders/1", "//v1/orders/1"].map(|path| denied(path, "empty_segment")));
    cases.push(denied("/v1/orders/00%253A00", "escaped_percent"));
    cases
}

/// Servers disagree on the meaning of `%2F`, so it is forwarded, unchanged, only where a rule opts in.
fn escaped_slash_cases(target: Target) -> Vec<Case<'static>> {
    let (granted_path, other_path) = match target.accepts_slash() {
        true => (forwarded(&["GET /@scope%2Fpkg HTTP/"]), Outcome::Denied(403, "l7_mismatch")),
        false => (Outcome::Denied(400, "escaped_slash"), Outcome::Denied(400, "escaped_slash")),
    };
    let case =
        |path, expected: &Outcome| Case { name: path, request: request("GET", path), expected: expected.clone() };
    vec![
        case("/@scope%2Fpkg", &granted_path),
        case("/@scope%2fpkg", &granted_path),
        case("/v1/orders/g%2Fp", &other_path),
        case("/v1%2Forders/1", &other_path),
        case("/@scope%2F..%2Fv1", &Outcome::Denied(400, "bad_path")),
        case("/@scope%2F/pkg", &Outcome::Denied(400, "bad_path")),
    ]
}

/// Method overrides that name a method no rule allows.
fn method_override_cases() -> Vec<Case<'static>> {
    let headers =
        ["X-HTTP-Method-Override", "X-HTTP-Method", "X-Method-Override", "X_HTTP_Method_Override", "x.method.override"];
    let queries = [
        "/v1/orders/1?_method=DELETE",
        "/v1/orders/1?a=1&_Method=DELETE",
        "/v1/orders/1?%5fmethod=DELETE",
        "/v1/orders/1?X-HTTP-Method-Override=DELETE",
    ];
    let by_header = |name| Case {
        name,
        request: TestRequest {
            headers: vec![("Content-Length", "0"), (name, "DELETE")],
            ..request("POST", ORDER_PATH)
        },
        expected: Outcome::Denied(403, "l7_mismatch"),
    };
    let by_query =
        |path| Case { name: path, request: request("GET", path), expected: Outcome::Denied(403, "l7_mismatch") };
    headers.into_iter().map(by_header).chain(queries.into_iter().map(by_query)).collect()
}

/// Headers that must be stripped. Each value contains `evil`, which must never reach an upstream.
fn header_cases(mode: EgressMode) -> Vec<Case<'static>> {
    let removed = [
        "X-Original-URL",
        "X-Rewrite-URL",
        "X-Original-URI",
        "X_Original_URL",
        "X-Original-Host",
        "X-Forwarded-For",
        "X-Forwarded-Host",
        "X-Forwarded-Client-Cert",
        "Forwarded",
        "X-Real-IP",
        "X-Nova-Anything",
        "Proxy-Authorization",
        "Proxy-Authenticate",
        "Proxy",
    ];
    let mut cases: Vec<_> = removed
        .map(|name| Case {
            name,
            request: TestRequest { headers: vec![(name, "evil")], ..request("GET", ORDER_PATH) },
            expected: forwarded(&["GET /v1/orders/1"]),
        })
        .into();
    // Connection-specific headers, which HTTP/2 forbids (RFC 9113, section 8.2.2).
    let hop_by_hop: [(&str, &[(&str, &str)]); 4] = [
        ("Proxy-Connection", &[("Proxy-Connection", "evil")]),
        ("named by Connection", &[("Connection", "close, X-Hop"), ("X-Hop", "evil")]),
        ("Keep-Alive", &[("Keep-Alive", "evil=1")]),
        ("other TE value", &[("TE", "evil, trailers")]),
    ];
    cases.extend(hop_by_hop.map(|(name, headers)| Case {
        name,
        request: TestRequest { headers: headers.to_vec(), ..request("GET", ORDER_PATH) },
        expected: if mode.is_h2() { Outcome::Reset } else { forwarded(&["GET /v1/orders/1"]) },
    }));
    cases.push(Case {
        name: "non-ASCII value",
        request: TestRequest { headers: vec![("X-Name", "Bj\u{f8}rn")], ..request("GET", ORDER_PATH) },
        expected: forwarded(&["x-name: Bj\u{f8}rn\r\n"]),
    });
    cases.push(Case {
        name: "te trailers",
        request: TestRequest { headers: vec![("TE", "trailers")], ..request("GET", ORDER_PATH) },
        expected: forwarded(&["te: trailers\r\n"]),
    });
    cases
}

/// Requests whose `Host` differs from the target. The destination must have a single source.
fn destination_cases(mode: EgressMode) -> Vec<Case<'static>> {
    let host_mismatch = || match mode {
        // The request target determines the destination, and `Host` is rewritten to match.
        EgressMode::AbsoluteForm | EgressMode::Socket => forwarded(&["GET /v1/orders/1"]),
        // `:authority` is the request target, so a different value is a different destination.
        EgressMode::SocketH2 => Outcome::Denied(403, "no_grant"),
        EgressMode::ConnectPlaintext
        | EgressMode::ConnectH2
        | EgressMode::Socks5
        | EgressMode::Socks5H2
        | EgressMode::Dependency
        | EgressMode::DependencyH2
        | EgressMode::Intercepted
        | EgressMode::InterceptedH2 => Outcome::Denied(400, "bad_destination"),
    };
    let names = ["evil.test", "evil.test:8080", "plain.test:1", "10.0.0.1"];
    names
        .map(|name| Case {
            name,
            request: TestRequest { host: Some(name), ..request("GET", ORDER_PATH) },
            expected: host_mismatch(),
        })
        .into()
}

/// Protocol upgrades.
fn upgrade_cases(mode: EgressMode) -> Vec<Case<'static>> {
    let websocket = vec![
        ("Connection", "Upgrade"),
        ("Upgrade", "websocket"),
        ("Sec-WebSocket-Version", "13"),
        ("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ];
    let h2c =
        vec![("Connection", "Upgrade, HTTP2-Settings"), ("Upgrade", "h2c"), ("HTTP2-Settings", "AAMAAABkAAQAAP__")];
    let udp = vec![("Connection", "Upgrade"), ("Upgrade", "connect-udp"), ("Capsule-Protocol", "?1")];
    let on_http1 = |expected| if mode.is_h2() { Outcome::Reset } else { expected };
    vec![
        Case {
            name: "websocket without a grant",
            request: TestRequest { headers: websocket, ..request("GET", ORDER_PATH) },
            expected: on_http1(Outcome::Denied(403, "l7_mismatch")),
        },
        Case {
            name: "h2c",
            request: TestRequest { headers: h2c, ..request("GET", ORDER_PATH) },
            expected: on_http1(forwarded(&["GET /v1/orders/1"])),
        },
        Case {
            name: "connect-udp",
            request: TestRequest { headers: udp, ..request("GET", ORDER_PATH) },
            expected: on_http1(Outcome::Denied(400, "unsupported")),
        },
    ]
}

/// Ambiguous framing that could enable request smuggling. In HTTP/2, the stream delimits the message.
fn framing_cases(mode: EgressMode) -> Vec<Case<'static>> {
    let duplicate_length = vec![("Content-Length", "5"), ("Content-Length", "5")];
    let length_and_chunked = vec![("Content-Length", "5"), ("Transfer-Encoding", "chunked")];
    let signed_length = vec![("Content-Length", "+5")];
    let post = |headers| TestRequest { headers, body: "hello", ..request("POST", ORDER_PATH) };
    let malformed = || if mode.is_h2() { Outcome::Reset } else { Outcome::Denied(400, "malformed") };
    vec![
        Case { name: "duplicate length", request: post(duplicate_length), expected: Outcome::Denied(400, "malformed") },
        Case { name: "length and chunked", request: post(length_and_chunked), expected: malformed() },
        Case { name: "signed length", request: post(signed_length), expected: malformed() },
        Case {
            name: "body of a GET",
            request: TestRequest {
                headers: vec![("Content-Length", "5")],
                body: "hello",
                ..request("GET", ORDER_PATH)
            },
            expected: forwarded(&["GET /v1/orders/1 HTTP/", "content-length: 5\r\n", "\r\n\r\nhello"]),
        },
        Case {
            name: "quotes in a query",
            request: request("GET", "/v1/orders/1?q=\"a\"&<b>=`"),
            // The h2 crate rejects this request target.
            expected: if mode.is_h2() { Outcome::Reset } else { forwarded(&["GET /v1/orders/1?q=\"a\"&<b>=` HTTP/"]) },
        },
    ]
}
