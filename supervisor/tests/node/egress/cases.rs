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

pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) request: TestRequest<'static>,
    pub(crate) expected: Outcome,
}

const ORDER_PATH: &str = "/v1/orders/1";
const L7_MISMATCH: Outcome = Outcome::Denied(403, "l7_mismatch");

fn case(name: &'static str, request: TestRequest<'static>, expected: Outcome) -> Case {
    Case { name, request, expected }
}

fn get(path: &'static str) -> TestRequest<'static> {
    TestRequest::new("GET", path)
}

/// Returns a request for [`ORDER_PATH`].
fn order(method: &'static str, headers: &[(&'static str, &'static str)]) -> TestRequest<'static> {
    TestRequest { headers: headers.to_vec(), ..TestRequest::new(method, ORDER_PATH) }
}

fn forwarded(parts: &[&str]) -> Outcome {
    Outcome::Forwarded(parts.iter().map(|part| (*part).to_owned()).collect())
}

/// Returns all cases for an egress mode and target.
pub(crate) fn all_cases(mode: EgressMode, target: Target) -> Vec<Case> {
    let mut cases = request_cases(target);
    cases.extend(path_cases());
    cases.extend(escaped_slash_cases(target));
    cases.extend(method_override_cases());
    cases.extend(header_cases(mode));
    cases.extend(destination_cases(mode, target));
    cases.extend(upgrade_cases(mode));
    cases.extend(framing_cases(mode));
    cases
}

fn request_cases(target: Target) -> Vec<Case> {
    let with_body = TestRequest { body: "hello", ..order("POST", &[("Content-Length", "5")]) };
    let host = format!("host: {}\r\n", target.authority());

    let grpc = TestRequest {
        headers: vec![("Content-Type", "application/grpc"), ("Content-Length", "5"), ("TE", "trailers")],
        body: "\0\0\0\0\0",
        ..TestRequest::new("POST", "/v1.Files/Get")
    };

    vec![
        case("granted", get(ORDER_PATH), Outcome::Forwarded(vec!["GET /v1/orders/1 HTTP/".into(), host])),
        case("query", get("/v1/orders/1?a=%20&b=../c//d"), forwarded(&["GET /v1/orders/1?a=%20&b=../c//d HTTP/"])),
        case("unreserved", get("/v1/orders/%61"), forwarded(&["GET /v1/orders/a HTTP/"])),
        case("one dot", get("/v1/./orders/./1"), forwarded(&["GET /v1/orders/1 HTTP/"])),
        case(
            "unescaped characters",
            get("/v1/orders/a|b^{\"c\"}?q={a}|^\\d"),
            forwarded(&["GET /v1/orders/a%7Cb%5E%7B%22c%22%7D?q={a}|^\\d HTTP/"]),
        ),
        case("head", order("HEAD", &[]), forwarded(&["HEAD /v1/orders/1 HTTP/"])),
        case("body", with_body, forwarded(&["POST /v1/orders/1 HTTP/", "\r\n\r\nhello"])),
        case("method", order("DELETE", &[]), L7_MISMATCH),
        case("method in lower case", order("get", &[]), L7_MISMATCH),
        case("path", get("/v1/files/1"), L7_MISMATCH),
        case("path in upper case", get("/V1/orders/1"), L7_MISMATCH),
        case("grpc", grpc, Outcome::GrpcDenied(7, "l7_mismatch")),
        case("trace", order("TRACE", &[]), Outcome::Denied(400, "unsupported")),
        case("track", order("TRACK", &[]), Outcome::Denied(400, "unsupported")),
    ]
}

fn path_cases() -> Vec<Case> {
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

    let denied = |path, reason| case(path, get(path), Outcome::Denied(400, reason));
    let mut cases: Vec<_> = bad_paths.map(|path| denied(path, "bad_path")).into();

    // A rule can opt in to these paths, but none of the test rules does.
    cases.extend(["/v1//orders/1", "//v1/orders/1"].map(|path| denied(path, "empty_segment")));
    cases.push(denied("/v1/orders/00%253A00", "escaped_percent"));
    cases
}

/// Servers disagree on the meaning of `%2F`, so it is forwarded, unchanged, only where a rule opts in.
fn escaped_slash_cases(target: Target) -> Vec<Case> {
    let (granted_path, other_path) = match target.accepts_slash() {
        true => (forwarded(&["GET /@scope%2Fpkg HTTP/"]), L7_MISMATCH),
        false => (Outcome::Denied(400, "escaped_slash"), Outcome::Denied(400, "escaped_slash")),
    };

    let path_case = |path, expected: &Outcome| case(path, get(path), expected.clone());
    vec![
        path_case("/@scope%2Fpkg", &granted_path),
        path_case("/@scope%2fpkg", &granted_path),
        path_case("/v1/orders/g%2Fp", &other_path),
        path_case("/v1%2Forders/1", &other_path),
        path_case("/@scope%2F..%2Fv1", &Outcome::Denied(400, "bad_path")),
        path_case("/@scope%2F/pkg", &Outcome::Denied(400, "bad_path")),
    ]
}

/// Method overrides that name a method no rule allows.
fn method_override_cases() -> Vec<Case> {
    let headers =
        ["X-HTTP-Method-Override", "X-HTTP-Method", "X-Method-Override", "X_HTTP_Method_Override", "x.method.override"];
    let queries = [
        "/v1/orders/1?_method=DELETE",
        "/v1/orders/1?a=1&_Method=DELETE",
        "/v1/orders/1?%5fmethod=DELETE",
        "/v1/orders/1?X-HTTP-Method-Override=DELETE",
    ];

    let by_header = |name| case(name, order("POST", &[("Content-Length", "0"), (name, "DELETE")]), L7_MISMATCH);
    let by_query = |path| case(path, get(path), L7_MISMATCH);
    headers.into_iter().map(by_header).chain(queries.into_iter().map(by_query)).collect()
}

/// Headers that must be stripped. Each value contains `evil`, which must never reach an upstream.
fn header_cases(mode: EgressMode) -> Vec<Case> {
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

    let plain_get = || forwarded(&["GET /v1/orders/1"]);
    let mut cases = Vec::from(removed.map(|name| case(name, order("GET", &[(name, "evil")]), plain_get())));

    // Connection-specific headers, which HTTP/2 forbids (RFC 9113, section 8.2.2).
    let hop_by_hop: [(&str, &[(&str, &str)]); 4] = [
        ("Proxy-Connection", &[("Proxy-Connection", "evil")]),
        ("named by Connection", &[("Connection", "close, X-Hop"), ("X-Hop", "evil")]),
        ("Keep-Alive", &[("Keep-Alive", "evil=1")]),
        ("other TE value", &[("TE", "evil, trailers")]),
    ];

    let on_http1 = || if mode.is_h2() { Outcome::Reset } else { plain_get() };
    cases.extend(hop_by_hop.map(|(name, headers)| case(name, order("GET", headers), on_http1())));

    cases.push(case(
        "non-ASCII value",
        order("GET", &[("X-Name", "Bj\u{f8}rn")]),
        forwarded(&["x-name: Bj\u{f8}rn\r\n"]),
    ));

    cases.push(case("te trailers", order("GET", &[("TE", "trailers")]), forwarded(&["te: trailers\r\n"])));
    cases
}

/// Requests whose `Host` differs from the target. The destination must have a single source.
fn destination_cases(mode: EgressMode, target: Target) -> Vec<Case> {
    let host_mismatch = |name: &str| match mode {
        // The request target determines the destination, and `Host` is rewritten to match.
        EgressMode::AbsoluteForm | EgressMode::Socket => forwarded(&["GET /v1/orders/1"]),
        // `:authority` is the request target, so a different value is a different destination.
        EgressMode::SocketH2 => Outcome::Denied(403, "no_grant"),
        // The tunnel determines the destination, and a workload may be behind a reverse proxy.
        _ if matches!(target, Target::Workload) => forwarded(&["GET /v1/orders/1", &format!("host: {name}\r\n")]),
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
    names.map(|name| case(name, TestRequest { host: Some(name), ..get(ORDER_PATH) }, host_mismatch(name))).into()
}

fn upgrade_cases(mode: EgressMode) -> Vec<Case> {
    let websocket = [
        ("Connection", "Upgrade"),
        ("Upgrade", "websocket"),
        ("Sec-WebSocket-Version", "13"),
        ("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ];

    let h2c = [("Connection", "Upgrade, HTTP2-Settings"), ("Upgrade", "h2c"), ("HTTP2-Settings", "AAMAAABkAAQAAP__")];
    let udp = [("Connection", "Upgrade"), ("Upgrade", "connect-udp"), ("Capsule-Protocol", "?1")];
    let on_http1 = |expected| if mode.is_h2() { Outcome::Reset } else { expected };
    vec![
        case("websocket without a grant", order("GET", &websocket), on_http1(L7_MISMATCH)),
        case("h2c", order("GET", &h2c), on_http1(forwarded(&["GET /v1/orders/1"]))),
        case("connect-udp", order("GET", &udp), on_http1(Outcome::Denied(400, "unsupported"))),
    ]
}

/// Ambiguous framing that could enable request smuggling. In HTTP/2, the stream delimits the message.
fn framing_cases(mode: EgressMode) -> Vec<Case> {
    let duplicate_length = vec![("Content-Length", "5"), ("Content-Length", "5")];
    let length_and_chunked = vec![("Content-Length", "5"), ("Transfer-Encoding", "chunked")];
    let signed_length = vec![("Content-Length", "+5")];

    let post = |headers| TestRequest { headers, body: "hello", ..order("POST", &[]) };
    let malformed = || if mode.is_h2() { Outcome::Reset } else { Outcome::Denied(400, "malformed") };
    vec![
        case("duplicate length", post(duplicate_length), Outcome::Denied(400, "malformed")),
        case("length and chunked", post(length_and_chunked), malformed()),
        case("signed length", post(signed_length), malformed()),
        case(
            "body of a GET",
            TestRequest { body: "hello", ..order("GET", &[("Content-Length", "5")]) },
            forwarded(&["GET /v1/orders/1 HTTP/", "content-length: 5\r\n", "\r\n\r\nhello"]),
        ),
        // The h2 crate rejects this request target.
        case(
            "quotes in a query",
            get("/v1/orders/1?q=\"a\"&<b>=`"),
            if mode.is_h2() { Outcome::Reset } else { forwarded(&["GET /v1/orders/1?q=\"a\"&<b>=` HTTP/"]) },
        ),
    ]
}
