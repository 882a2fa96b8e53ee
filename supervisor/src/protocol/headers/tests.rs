//! Tests for header sanitization.

use http::HeaderMap;
use proptest::prelude::*;

use super::*;

fn map(fields: &[(&'static str, &'static str)]) -> HeaderMap {
    fields.iter().map(|&(name, value)| (name.parse::<HeaderName>().unwrap(), HeaderValue::from_static(value))).collect()
}

fn names(headers: &HeaderMap) -> Vec<&str> {
    let mut names: Vec<_> = headers.keys().map(HeaderName::as_str).collect();
    names.sort_unstable();
    names
}

#[test]
fn finds_method_override_in_every_spelling() {
    for name in ["X-HTTP-Method-Override", "x_http_method_override", "X-HTTP-Method", "X-Method-Override"] {
        let headers = map(&[(name, "GET"), ("x-method", "PUT"), (name, "DELETE")]);
        assert_eq!(method_overrides(&headers).collect::<Vec<_>>(), [&b"GET"[..], b"DELETE"]);
    }
}

#[test]
fn strips_spoofed_identity_headers() {
    let mut headers = HeaderMap::new();
    let spoofed = [
        "X-Forwarded-Client-Cert",
        "x_forwarded_client_cert",
        "x-forwarded_client-cert",
        "X.Forwarded.Client.Cert",
        "x~forwarded!client*cert",
        "Client-Cert",
        "Client-Cert-Chain",
        "client_cert",
        "X-Client-Cert",
        "X-SSL-Client-Verify",
        "SSL_CLIENT_S_DN",
        "X-Spiffe-Id",
        "X_Spiffe_Id",
        "x-nova-peer",
        "X_NOVA_PEER",
        "X-Forwarded-For",
        "X-Forwarded-Host",
        "x_forwarded_for",
        "Forwarded",
        "X-Real-IP",
        "X-Original-URL",
        "X-Rewrite-URL",
        "SCRIPT_NAME",
        "PATH_INFO",
        "Remote-User",
        "True-Client-IP",
        "Client-IP",
        "WL-Proxy-Client-Cert",
        "Proxy-Authorization",
        "proxy_authorization",
        "Proxy",
        // Set by authenticating proxies.
        "X-WEBAUTH-USER",
        "X_WebAuth_Role",
        "X-Auth-Request-User",
        "X-Auth-Request-Access-Token",
        "X-Forwarded-User",
        "X-Forwarded-Groups",
        "X-Forwarded-Preferred-Username",
        "X-Remote-Group",
        "X-Remote-Extra-Scopes",
        "Remote-Groups",
        "X-MS-Client-Principal",
        "X-MS-CLIENT-PRINCIPAL-NAME",
        "X-MS-TOKEN-AAD-ID-TOKEN",
        "X-Goog-Authenticated-User-Email",
        "X-Goog-IAP-JWT-Assertion",
        "X-Amzn-Oidc-Identity",
        "Cf-Access-Authenticated-User-Email",
        "Cf-Access-Jwt-Assertion",
        "Tailscale-User-Login",
        "X-authentik-username",
        "X-Pomerium-Claim-Email",
        "X-Consumer-Username",
        "X-Userinfo",
        "Shib-Session-ID",
        // Set by CDNs and load balancers.
        "CF-Connecting-IP",
        "CF-Connecting-IPv6",
        "X-Envoy-External-Address",
        "X-Envoy-Internal",
        "Fly-Client-IP",
        "Fastly-Client-IP",
        "X-Cluster-Client-IP",
        "X-Azure-ClientIP",
        "X-Azure-SocketIP",
        "CloudFront-Viewer-Address",
        "X-Vercel-Forwarded-For",
        "X-Appengine-User-IP",
        "X-ARR-ClientCert",
        "X-Amzn-Mtls-Clientcert-Subject",
        "X-SSL-Cert",
    ];

    for name in spoofed {
        for _ in 0..2 {
            headers.append(name.parse::<HeaderName>().unwrap(), HeaderValue::from_static("spiffe://td/t/t/w/admin"));
        }
    }

    headers.insert(header::ACCEPT, HeaderValue::from_static("*/*"));
    strip_request_headers(&mut headers);
    assert_eq!(names(&headers), ["accept"]);
}

#[test]
fn keeps_client_credential_headers() {
    let credentials = [
        "authorization",
        "cf-access-client-id",
        "cf-access-client-secret",
        "fastly-key",
        "x-amz-date",
        "x-api-key",
        "x-auth-email",
        "x-auth-key",
        "x-auth-token",
        "x-auth-user",
        "x-goog-api-key",
        "x-goog-user-project",
        "x-ms-client-request-id",
        "x-ms-date",
        "x-ms-version",
        "x-pomerium-authorization",
        "x-request-id",
        "x-user-id",
        "x-vercel-protection-bypass",
    ];

    let mut headers = map(&credentials.map(|name| (name, "1")));
    strip_request_headers(&mut headers);
    assert_eq!(names(&headers), credentials);
}

#[test]
fn keeps_only_exact_trusted_spelling() {
    let mut headers = map(&[
        ("x-forwarded-for", "1.1.1.1"),
        ("x_forwarded_for", "2.2.2.2"),
        ("x-real-ip", "3.3.3.3"),
        ("x-nova-a", "1"),
    ]);

    strip_request_headers_except(&mut headers, &[XFF]);
    assert_eq!(names(&headers), ["x-forwarded-for"]);
}

#[test]
fn strips_fields_named_by_connection() {
    let mut headers = map(&[
        ("connection", "close, X-Custom ,x-forwarded-client-cert"),
        ("connection", "x-second"),
        ("x-custom", "1"),
        ("x-second", "1"),
        ("x-third", "1"),
    ]);

    strip_request_headers(&mut headers);
    assert_eq!(names(&headers), ["x-third"]);
}

#[test]
fn connection_cannot_strip_host_or_length() {
    let mut headers = map(&[("connection", "host, content-length"), ("host", "a"), ("content-length", "5")]);
    strip_request_headers(&mut headers);
    assert_eq!(names(&headers), ["content-length", "host"]);
}

#[test]
fn strips_hop_by_hop_headers() {
    let fields = [
        ("connection", "Upgrade, HTTP2-Settings"),
        ("upgrade", "h2c"),
        ("http2-settings", "AAMAAABkAAQAAP__"),
        ("keep-alive", "timeout=5"),
        ("proxy-connection", "keep-alive"),
        ("proxy-authorization", "Basic dTpw"),
        ("te", "gzip"),
        ("transfer-encoding", "chunked"),
        ("accept", "*/*"),
    ];

    let mut headers = map(&fields);
    strip_request_headers(&mut headers);
    assert_eq!(names(&headers), ["accept"]);

    let mut headers = map(&fields);
    strip_response_headers(&mut headers);
    assert_eq!(names(&headers), ["accept"]);
}

#[test]
fn strips_expect() {
    let mut headers = map(&[("expect", "100-continue"), ("content-length", "5")]);
    strip_request_headers(&mut headers);
    assert_eq!(names(&headers), ["content-length"]);
}

#[test]
fn keeps_trailer_header() {
    let mut headers = map(&[("trailer", "x-sum"), ("connection", "close")]);
    strip_request_headers(&mut headers);
    assert_eq!(names(&headers), ["trailer"]);
    strip_response_headers(&mut headers);
    assert_eq!(names(&headers), ["trailer"]);
}

#[test]
fn reduces_te_to_trailers() {
    for (value, expected) in [("trailers", Some("trailers")), ("gzip, Trailers", Some("trailers")), ("gzip", None)] {
        let mut headers = map(&[("te", value)]);
        strip_request_headers(&mut headers);
        assert_eq!(headers.get(header::TE).map(|te| te.to_str().unwrap()), expected, "{value}");
    }
}

#[test]
fn strips_internal_response_headers() {
    let mut headers = map(&[
        ("x-nova-decision-id", "1"),
        ("x_nova_decision_id", "1"),
        ("x.nova.decision.id", "1"),
        ("x-forwarded-client-cert", "1"),
        ("alt-svc", "h3=\":443\""),
        ("proxy-authenticate", "Basic"),
        ("set-cookie", "a=b"),
        ("via", "1.1 cache"),
    ]);

    strip_response_headers(&mut headers);
    assert_eq!(names(&headers), ["set-cookie", "via"]);
}

#[test]
fn strips_forbidden_trailers() {
    let mut trailers = map(&[
        ("grpc-status", "0"),
        ("x_spiffe_id", "x"),
        ("x-http-method-override", "DELETE"),
        ("te", "x"),
        ("alt-svc", "x"),
    ]);

    strip_trailers(&mut trailers);
    assert_eq!(names(&trailers), ["grpc-status"]);
}

#[test]
fn recognizes_only_websocket_upgrades() {
    let is_upgrade = |upgrade: &'static str, connection: &'static str| {
        is_websocket_upgrade(&map(&[("upgrade", upgrade), ("connection", connection)]))
    };
    for (upgrade, connection) in [
        ("h2c", "upgrade"),
        ("TLS/1.0", "upgrade"),
        ("websocket", "close"),
        ("websocket, h2c", "upgrade"),
        ("websocket/13", "upgrade"),
        ("", "upgrade"),
    ] {
        assert!(!is_upgrade(upgrade, connection), "{upgrade:?} {connection:?}");
    }

    let repeated = map(&[("upgrade", "websocket"), ("upgrade", "h2c"), ("connection", "upgrade")]);
    assert!(!is_websocket_upgrade(&repeated));
    assert!(is_upgrade("websocket", "keep-alive, Upgrade") && is_upgrade("WebSocket", "upgrade"));

    let mut headers = map(&[("upgrade", "WebSocket"), ("connection", "keep-alive, upgrade")]);
    strip_request_headers(&mut headers);
    assert!(headers.is_empty());

    set_websocket(&mut headers);
    assert_eq!(names(&headers), ["connection", "upgrade"]);
    assert!(is_websocket_upgrade(&headers));
}

/// Normalizes a name like a server that maps all spellings to one variable. Independent of the code under test.
fn folded(name: &HeaderName) -> String {
    name.as_str().chars().map(|ch| if ch.is_ascii_alphanumeric() { ch } else { '-' }).collect()
}

fn is_reserved(name: &HeaderName) -> bool {
    let name = folded(name);
    ["x-nova-", "x-spiffe-", "x-forwarded-", "client-cert", "x-client-cert", "x-ssl-client", "proxy-"]
        .iter()
        .any(|prefix| name.starts_with(prefix))
        || ["forwarded", "spiffe-id", "x-real-ip", "client-ip", "proxy", "connection", "upgrade"].contains(&&*name)
}

/// Generates near misses of reserved names, with varied separators and case.
fn name_variant() -> impl Strategy<Value = HeaderName> {
    let base = prop::sample::select(vec![
        "x-forwarded-client-cert",
        "x-forwarded-for",
        "x-nova-decision-id",
        "x-spiffe-id",
        "client-cert",
        "x-ssl-client-verify",
        "forwarded",
        "proxy",
        "proxy-authorization",
        "client-ip",
        "upgrade",
        "accept",
    ]);

    let separators = prop::collection::vec(prop::sample::select("-_.~+!#$%&'*^`|x".chars().collect::<Vec<_>>()), 6);
    (base, separators, any::<u64>()).prop_map(|(base, separators, case)| {
        let mut separators = separators.into_iter();
        let variant: String = base
            .chars()
            .enumerate()
            .map(|(index, ch)| match ch {
                '-' => separators.next().unwrap_or('-'),
                _ if case >> (index % 64) & 1 == 1 => ch.to_ascii_uppercase(),
                _ => ch,
            })
            .collect();
        HeaderName::from_bytes(variant.as_bytes()).unwrap()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn fuzz_smoke_strips_reserved_headers(
        names in prop::collection::vec(name_variant(), 0..12), connection_tokens in prop::collection::vec(name_variant(), 0..4),
    ) {
        let spoofed = HeaderValue::from_static("claimed");
        let mut headers: HeaderMap = names.into_iter().map(|name| (name, spoofed.clone())).collect();
        for name in connection_tokens {
            headers.append(header::CONNECTION, HeaderValue::from_str(name.as_str()).unwrap());
        }
        let mut response = headers.clone();
        let mut trailers = headers.clone();
        strip_request_headers(&mut headers);
        prop_assert!(!headers.keys().any(is_reserved), "{:?}", headers);
        strip_response_headers(&mut response);
        prop_assert!(!response.keys().any(|name| folded(name).starts_with("x-nova-") || folded(name) == XFCC.as_str()));
        strip_trailers(&mut trailers);
        prop_assert!(!trailers.keys().any(is_reserved), "{:?}", trailers);
    }
}
