//! Fallback to HTTP/1.1 for hosts with a broken HTTP/2 implementation.

use nova_testkit::http::h2::{Event, GOAWAY, H2Conn};
use nova_testkit::upstream::tls::{TlsUpstream, serve_h1};
use nova_testkit::{Node, POD_B, POD_X, RULES};

use super::support::{ALPN_H2_FIRST, proxy_request, pseudo_headers, start, start_api_host};

/// Response fields that are illegal in HTTP/2: connection-specific headers and upper-case names (RFC 9113, section
/// 8.2).
const FAULTS: &[(&str, &str)] = &[
    ("keep-alive", "timeout=5"),
    ("connection", "keep-alive"),
    ("transfer-encoding", "chunked"),
    ("upgrade", "h2,h2c"),
    ("proxy-connection", "close"),
    ("X-Upper-Case", "1"),
    // An empty name makes the host send GOAWAY instead.
    ("", ""),
];

fn start_broken_h2_host(node: &Node, fault: (&'static str, &'static str)) -> TlsUpstream {
    start_api_host(node, ALPN_H2_FIRST, move |connection, tls| {
        if connection.alpn != "h2" {
            return serve_h1(connection, tls);
        }

        let Ok(mut h2) = H2Conn::server(tls) else { return };
        while let Ok(event) = h2.next_event() {
            let Event::Headers { stream, fields, .. } = event else { continue };
            connection.record_fields(&fields);

            if fault.0.is_empty() {
                // PROTOCOL_ERROR
                h2.send(GOAWAY, 0, 0, &[0, 0, 0, 0, 0, 0, 0, 1]);
                // Closing with unread data would send a TCP reset, which could discard the GOAWAY.
                while h2.next_event().is_ok() {}
                return;
            }

            h2.headers(stream, &[(":status", "200"), fault], false);
            let _ = h2.try_send_raw(&nova_testkit::http::h2::encode_frame(0, 1, stream, b"fine"));
        }
    })
}

fn negotiated_protocols(host: &TlsUpstream) -> Vec<String> {
    host.log.requests().into_iter().map(|connection| connection.alpn).collect()
}

#[test]
fn caches_fallback_to_http1() {
    for fault in FAULTS {
        let node = start();
        let host = start_broken_h2_host(&node, *fault);
        let url = "http://api.test:9443/v1/a";
        assert_eq!(proxy_request(&mut node.connect_proxy(POD_X), "GET", url, "\r\n").status, 200, "{fault:?}");
        assert_eq!(negotiated_protocols(&host), ["h2", "http/1.1"], "{fault:?}");

        // Each of the two data-plane threads caches the fallback separately. A policy update does not clear it.
        for _ in 0..6 {
            assert_eq!(proxy_request(&mut node.connect_proxy(POD_X), "GET", url, "\r\n").status, 200, "{fault:?}");
        }

        node.publish(nova_testkit::RULES);
        let mut h2 = H2Conn::client(node.open_tunnel(POD_X, "api.test:9443"));
        for stream in [1, 3, 5] {
            h2.headers(stream, &pseudo_headers("GET", "api.test:9443", "/v1/a"), true);
            assert_eq!(h2.read_response(stream).status(), 200, "{fault:?}");
        }

        for _ in 0..4 {
            let response = proxy_request(&mut node.connect_proxy(POD_X), "POST", url, "Content-Length: 4\r\n\r\nbody");
            assert_eq!(response.status, 200, "{fault:?}");
        }

        let protocols = negotiated_protocols(&host);
        assert!(protocols.iter().filter(|version| *version == "h2").count() <= 2, "{fault:?}: {protocols:?}");
    }
}

#[test]
fn scopes_fallback_to_workload() {
    let node = start();
    let rule_for_b = "  - {id: b-to-api, tenant: t, from: {workload: b}, to: {external: api.test, port: 9443, ca: web-ca, addresses: [NET.80/32]}, http: {methods: [GET], paths: ['/v1/**']}}\n";
    node.publish(&format!("{RULES}{rule_for_b}"));
    let host = start_broken_h2_host(&node, FAULTS[0]);
    let get =
        |pod: &str| proxy_request(&mut node.connect_proxy(pod), "GET", "http://api.test:9443/v1/a", "\r\n").status;

    // Let both data-plane threads cache the fallback for x.
    assert_eq!([(); 6].map(|()| get(POD_X)), [200; 6]);
    let before = negotiated_protocols(&host).len();
    assert_eq!(get(POD_B), 200);
    assert_eq!(negotiated_protocols(&host)[before..], ["h2", "http/1.1"], "b should try HTTP/2 despite x's fallback");
}

#[test]
fn does_not_retry_post_on_fallback() {
    let node = start();
    let host = start_broken_h2_host(&node, FAULTS[0]);
    let mut link = node.connect_proxy(POD_X);
    let url = "http://api.test:9443/v1/a";
    let mut post = || proxy_request(&mut link, "POST", url, "Content-Length: 4\r\n\r\nbody").status;
    assert_eq!(post(), 502);
    assert_eq!(negotiated_protocols(&host), ["h2"], "the POST should not be retried");
    assert_eq!(post(), 200, "the next request should use HTTP/1.1");
    assert_eq!(negotiated_protocols(&host), ["h2", "http/1.1"]);
}
