//! HTTP to external TLS upstreams: version negotiation and connection pooling, checked by the requests that each
//! upstream connection receives.

mod calls;
mod go;
mod http2_quirks;
mod tls;

use std::io::{Read, Write};
use std::time::Duration;

use nova_testkit::http::h2::{Event, GOAWAY, H2Conn, find_field};
use nova_testkit::upstream::tls::{LeafCert, TlsUpstream, dns, serve_h2};
use nova_testkit::{
    GuestStream, Node, NodeOptions, POD_B, POD_X, RULES, Upstream, assert_fields, read_head, read_response, wait_until,
    yaml_patch,
};
use serde_json::json;

const H2_FIRST: &[&str] = &["h2", "http/1.1"];

fn get(host: &str, path: &str) -> String {
    format!("GET http://{host}{path} HTTP/1.1\r\nHost: {host}\r\n\r\n")
}

/// Makes x and b dial `api.test` anew, by publishing `rules` with an address range that depends on `round`.
fn flush_pools(node: &Node, rules: &str, round: usize) {
    node.publish(&rules.replace("NET.80/32", &format!("NET.80/{}", 31 - round)));
}

#[test]
fn multiplexes_http1_requests_over_h2() {
    let node = Node::start();
    let host = node.api_upstream(H2_FIRST);

    let mut link = node.connect_proxy(POD_X);
    for number in 0..5 {
        let path = format!("/v1/{number}?q=a%20b");
        link.send(format!(
            "GET http://api.test:9443{path} HTTP/1.1\r\nHost: api.test:9443\r\nConnection: keep-alive, X-Hop\r\n\
             X-Hop: 1\r\nCookie: a=1\r\nX-Kept: yes\r\n\r\n"
        ));
        let response = read_response(&mut link).unwrap();
        assert_eq!((response.status, response.text().as_str()), (200, "0"), "{response:?}");
    }

    let requests = host.log.requests();
    assert_eq!((requests.len(), host.upstream.accepted()), (5, 1));

    for (number, request) in requests.iter().enumerate() {
        assert_eq!(request.alpn, "h2");
        let path = format!(":path: /v1/{number}?q=a%20b");
        for line in [":method: GET", ":scheme: https", ":authority: api.test:9443", &path, "cookie: a=1", "x-kept: yes"]
        {
            assert!(request.has_line(line), "{line} in {request:?}");
        }

        for stripped in ["host:", "connection:", "x-hop", "keep-alive", "x-forwarded"] {
            assert!(!request.head.contains(stripped), "{stripped} in {request:?}");
        }
    }

    // Every record has the upstream address, including those of requests on a pooled connection.
    let records = node.expect_records(5, &[("direction", "egress"), ("kind", "request"), ("verdict", "allow")]);
    assert!(records.iter().all(|record| record["dest_addr"] == node.addr(80, 9443)), "{records:#?}");
}

#[test]
fn coalesces_concurrent_dials() {
    let node = Node::start();
    let config = node.web_tls_config("api.test", H2_FIRST);
    let host = TlsUpstream::start(&node.addr(80, 9443), config, |connection, tls| {
        // Any redundant dial during this delay would show up as an extra connection.
        std::thread::sleep(Duration::from_millis(300));
        serve_h2(connection, tls, |_, _| vec![(":status", "200")]);
    });

    let mut links: Vec<_> = (0..40).map(|_| node.connect_proxy(POD_X)).collect();
    for link in &mut links {
        link.send(get("api.test:9443", "/v1/a"));
    }

    for link in &mut links {
        assert_eq!(read_response(link).unwrap().status, 200);
    }

    assert_eq!(host.log.requests().len(), 40);

    // One for each of the two data-plane threads.
    assert!(host.upstream.accepted() <= 2, "{}", host.upstream.accepted());
}

#[test]
fn falls_back_to_http1() {
    let node = Node::start();
    let host = node.api_upstream(&["http/1.1"]);
    for (round, alpn) in [&["http/1.1"][..], &[]].into_iter().enumerate() {
        host.set_config(node.web_tls_config("api.test", alpn));
        let before = host.upstream.accepted();

        let mut links: Vec<_> = (0..8).map(|_| node.connect_proxy(POD_X)).collect();
        for link in &mut links {
            assert_eq!(link.round_trip(get("api.test:9443", "/v1/a")).status, 200);
        }

        let request = host.log.requests().pop().unwrap();
        assert_eq!(request.alpn, alpn.first().copied().unwrap_or_default());
        assert!(request.has_line("GET /v1/a HTTP/1.1") && request.has_line("host: api.test:9443"), "{request:?}");
        assert!(host.upstream.accepted() - before <= 2, "idle connections should be reused");
        flush_pools(&node, RULES, round);
    }

    // Once the upstream enables HTTP/2, the next connection uses it.
    host.set_config(node.web_tls_config("api.test", H2_FIRST));
    assert_eq!(node.send_egress(get("api.test:9443", "/v1/a")).status, 200);
    assert_eq!(host.log.requests().pop().unwrap().alpn, "h2");
}

#[test]
fn isolates_pools_per_workload() {
    let rules = format!("{RULES}{}", api_rule("b", "api.test"));
    let node = Node::start_with(NodeOptions { rules: rules.clone(), ..NodeOptions::default() });
    let host = node.api_upstream(H2_FIRST);
    for (round, alpn) in [H2_FIRST, &["http/1.1"]].into_iter().enumerate() {
        host.set_config(node.web_tls_config("api.test", alpn));
        flush_pools(&node, &rules, round);

        for _ in 0..6 {
            for pod in [POD_X, POD_B] {
                let head = format!("GET http://api.test:9443/v1/a HTTP/1.1\r\nHost: a\r\nx-pod: {pod}\r\n\r\n");
                assert_eq!(node.connect_proxy(pod).round_trip(&head).status, 200);
            }
        }
    }

    let requests = host.log.requests();
    assert_eq!(requests.iter().filter(|request| request.alpn == "h2").count(), 12);
    assert_eq!(requests.len(), 24);

    for connection in host.log.connections() {
        let on_connection: Vec<_> = requests.iter().filter(|request| request.connection == connection).collect();
        let is_x = on_connection[0].has_line("x-pod: pod-x");
        let (pod, from) = if is_x { ("x-pod: pod-x", node.ip(11)) } else { ("x-pod: pod-b", node.ip(31)) };
        assert!(
            on_connection.iter().all(|request| request.has_line(pod) && request.peer_ip == from),
            "{on_connection:#?}"
        );
    }
}

fn api_rule(workload: &str, host: &str) -> String {
    format!(
        "  - id: {workload}-to-{}\n    tenant: t\n    from: {{workload: {workload}}}\n    \
         to: {{external: {host}, port: 9443, ca: web-ca, addresses: [NET.80/32]}}\n    \
         http: {{methods: [GET, POST], paths: ['/**']}}\n",
        host.replace('.', "-")
    )
}

#[test]
fn never_coalesces_across_hosts() {
    let rules = format!("{RULES}{}", api_rule("x", "up.test"));
    let node = Node::start_with(NodeOptions { rules, ..NodeOptions::default() });

    // One certificate that is valid for both names, as on a CDN.
    let shared_certificate =
        LeafCert::issued_by(&node.web_ca, |params| params.subject_alt_names = dns(&["api.test", "up.test"]));
    let host =
        TlsUpstream::start(&node.addr(80, 9443), shared_certificate.server_config(H2_FIRST), |connection, tls| {
            serve_h2(connection, tls, |_, head| {
                vec![(":status", if head.contains("/v1/misdirected") { "421" } else { "200" })]
            });
        });

    let mut link = node.connect_proxy(POD_X);
    assert_eq!(link.round_trip(get("api.test:9443", "/v1/a")).text(), "0");
    assert_eq!(link.round_trip(get("up.test:9443", "/v1/a")).text(), "1");
    assert_eq!(link.round_trip(get("api.test:9443", "/v1/b")).text(), "0");

    let response = link.round_trip(get("api.test:9443", "/v1/misdirected"));
    assert_eq!((response.status, response.text().as_str()), (421, "0"));

    let requests = host.log.requests();
    assert_eq!((requests.len(), host.upstream.accepted()), (4, 2), "421 must not be retried on another connection");

    for request in requests {
        let authority = if request.connection == 0 { ":authority: api.test:9443" } else { ":authority: up.test:9443" };
        assert!(request.has_line(authority), "{request:?}");
    }
}

#[test]
fn keeps_pool_across_unrelated_bundles() {
    for alpn in [H2_FIRST, &["http/1.1"]] {
        let node = Node::start();
        let _host = node.api_upstream(alpn);
        let mut link = node.connect_proxy(POD_X);
        let mut connection_id = || link.round_trip(get("api.test:9443", "/v1/a")).text();

        // A slow publication lets the connection expire.
        wait_until("a connection outlives a bundle", || {
            let before = connection_id();
            node.publish(&yaml_patch::edit_rule(RULES, "x-to-api", json!({"http": {"methods": ["GET"]}})));
            connection_id() == before
        });
    }
}

#[test]
fn replaces_pool_when_target_changes() {
    let node = Node::start();
    let _host = node.api_upstream(H2_FIRST);
    let mut link = node.connect_proxy(POD_X);

    let edit = |patch| yaml_patch::edit_rule(RULES, "x-to-api", patch);
    let swapped = json!({"web-ca": {"pem_file": "partner-ca.pem"}, "partner-ca": {"pem_file": "web-ca.pem"}});
    for (rules, status) in [
        (edit(json!({"to": {"ca": "partner-ca"}})), 502),
        (yaml_patch::edit(RULES, json!({"external_cas": swapped})), 502),
        (edit(json!({"to": {"ca": null}, "tls": "none"})), 502),
    ] {
        node.publish(RULES);
        assert_eq!(link.round_trip(get("api.test:9443", "/v1/a")).status, 200);
        node.publish(&rules);
        assert_eq!(link.round_trip(get("api.test:9443", "/v1/a")).status, status, "{rules}");
    }

    node.publish(RULES);
    let before = link.round_trip(get("api.test:9443", "/v1/a"));
    node.publish(&edit(json!({"to": {"addresses": ["NET.80/31"]}})));
    let after = link.round_trip(get("api.test:9443", "/v1/a"));
    assert!(before.status == 200 && after.status == 200 && before.text() != after.text(), "{before:?} {after:?}");
}

#[test]
fn stops_reusing_connection_after_goaway() {
    let node = Node::start();
    let config = node.web_tls_config("api.test", H2_FIRST);
    let host = TlsUpstream::start_h2(&node.addr(80, 9443), config, |_, h2, stream, _| {
        h2.headers(stream, &[(":status", "200")], false);
        let mut goaway = stream.to_be_bytes().to_vec();
        goaway.extend(0_u32.to_be_bytes());
        h2.send(GOAWAY, 0, 0, &goaway);
        h2.data(stream, b"bye", true);
    });

    let mut link = node.connect_proxy(POD_X);
    for _ in 0..4 {
        let response = link.round_trip(get("api.test:9443", "/v1/a"));
        assert_eq!((response.status, response.text().as_str()), (200, "bye"), "{response:?}");
    }

    assert_eq!(host.log.connections(), [0, 1, 2, 3]);
}

#[test]
fn streams_bodies_and_trailers() {
    let node = Node::start();
    let config = node.web_tls_config("api.test", H2_FIRST);
    let host = TlsUpstream::start(&node.addr(80, 9443), config, |connection, tls| {
        let Ok(mut h2) = H2Conn::server(tls) else { return };
        while let Ok(event) = h2.next_event() {
            match event {
                Event::Headers { stream, fields, end: false } => {
                    connection.record_fields(&fields);
                    h2.headers(stream, &[(":status", "200"), ("trailer", "x-sum, grpc-status")], false);
                }
                Event::Headers { stream, fields, end: true } => {
                    connection.record_fields(&fields);
                    h2.headers(stream, &[("x-sum", "3"), ("grpc-status", "0")], true);
                }
                Event::Data { stream, bytes, end } => {
                    h2.data(stream, &bytes, false);
                    if end {
                        h2.headers(stream, &[("x-sum", "2"), ("grpc-status", "0")], true);
                    }
                }
                _ => {}
            }
        }
    });

    let mut link = node.connect_proxy(POD_X);
    link.send(
        "POST http://api.test:9443/v1/stream HTTP/1.1\r\nHost: api.test:9443\r\nTE: trailers\r\nTrailer: x-end\r\n\
         Transfer-Encoding: chunked\r\n\r\n",
    );

    link.send("4\r\nping\r\n");
    let head = read_head(&mut link).unwrap();
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    assert_eq!(read_chunk(&mut link), "4\r\nping\r\n");

    link.send("4\r\npong\r\n");
    assert_eq!(read_chunk(&mut link), "4\r\npong\r\n");

    link.send("0\r\nx-end: 1\r\n\r\n");
    let mut trailers = vec![0; "0\r\nx-sum: 3\r\ngrpc-status: 0\r\n\r\n".len()];
    link.read_exact(&mut trailers).unwrap();
    let trailers = String::from_utf8_lossy(&trailers).to_ascii_lowercase();
    assert!(trailers.starts_with("0\r\n"), "{trailers}");
    assert!(trailers.contains("x-sum: 3") && trailers.contains("grpc-status: 0"), "{trailers}");

    let requests = host.log.requests();
    assert!(requests[0].has_line("te: trailers") && requests[1].has_line("x-end: 1"), "{requests:#?}");
    assert!(!requests[0].head.contains("transfer-encoding"), "{requests:#?}");
}

#[test]
fn forwards_trailers_after_sized_body() {
    let node = Node::start();
    let config = node.web_tls_config("api.test", H2_FIRST);
    let _host = TlsUpstream::start_h2(&node.addr(80, 9443), config, |_, h2, stream, fields| {
        let announced = find_field(fields, ":path") == Some("/v1/announced");
        let trailer_header = [("trailer", "x-sum")];
        let head = [&[(":status", "200"), ("content-length", "4")], &trailer_header[..usize::from(announced)]].concat();
        h2.headers(stream, &head, find_field(fields, ":method") == Some("HEAD"));
        h2.data(stream, b"fine", false);
        h2.headers(stream, &[("x-sum", "4")], true);
    });

    let fetch = |path: &str, version: &str, extra_headers: &str| {
        let mut link = node.connect_proxy(POD_X);
        link.send(format!(
            "GET http://api.test:9443{path} HTTP/{version}\r\nHost: api.test:9443\r\n{extra_headers}\r\n"
        ));
        String::from_utf8_lossy(&link.read_remaining().unwrap()).to_ascii_lowercase()
    };

    let accepts_trailers = "Connection: TE, close\r\nTE: trailers\r\n";
    let response = fetch("/v1/announced", "1.1", accepts_trailers);
    assert!(response.ends_with("\r\n\r\n4\r\nfine\r\n0\r\nx-sum: 4\r\n\r\n"), "{response}");
    assert!(response.contains("trailer: x-sum") && !response.contains("content-length"), "{response}");

    // Content-Length is kept if the app does not accept trailers or the upstream announces none.
    for (path, version, extra_headers) in [
        ("/v1/announced", "1.1", "Connection: close\r\n"),
        ("/v1/announced", "1.0", accepts_trailers),
        ("/v1/silent", "1.1", accepts_trailers),
    ] {
        let response = fetch(path, version, extra_headers);
        assert!(response.contains("content-length: 4"), "{path} {version}: {response}");
        assert!(response.ends_with("\r\n\r\nfine"), "{path} {version}: {response}");
    }
}

/// Reads one chunk with four bytes of data, including its framing.
fn read_chunk(link: &mut GuestStream) -> String {
    let mut bytes = [0; 9];
    link.read_exact(&mut bytes).unwrap();
    String::from_utf8_lossy(&bytes).into_owned()
}

#[test]
fn originates_opaque_tls_without_alpn() {
    let originate_tls = json!({"to": {"ca": "web-ca"}, "tls": "originate"});
    let node = Node::start_with(NodeOptions::default().edit_rule("x-to-tcp", originate_tls));
    let config = node.web_tls_config("tcp.test", H2_FIRST);
    let host = TlsUpstream::start(&node.addr(80, 5432), config, |connection, mut tls| {
        let mut bytes = [0; 4];
        if tls.read_exact(&mut bytes).is_ok() {
            connection.record(String::from_utf8_lossy(&bytes).into_owned());
            let _ = tls.write_all(b"pong");
        }
    });

    let mut link = node.open_tunnel(POD_X, "tcp.test:5432");
    link.send("ping");
    let mut reply = [0; 4];
    link.read_exact(&mut reply).unwrap();
    let received = host.log.requests().remove(0);
    assert_eq!((&reply, received.head.as_str(), received.alpn.as_str()), (b"pong", "ping", ""));
}

#[test]
#[ignore = "needs root (port 443)"]
fn defaults_to_443_only_when_originating_tls() {
    let plaintext_rule = "  - id: x-to-bare\n    tenant: t\n    from: {workload: x}\n    to: {external: bare.test, port: 443, addresses: \
                [NET.80/32]}\n    http: {methods: [GET], paths: ['/**']}\n    tls: none\n";
    let node = Node::start_with(NodeOptions::default().with_rules(plaintext_rule).with_host("bare.test", "NET.80"));
    std::net::TcpListener::bind(node.addr(90, 443)).expect("this test requires permission to bind port 443");
    let upstream = Upstream::http(&node.addr(80, 443));
    let mut link = node.connect_proxy(POD_X);
    assert_eq!(link.round_trip(get("bare.test", "/a")).status, 403);

    let record = node.expect_record(&[("dest_host", "bare.test"), ("kind", "request")]);
    assert_fields(&record, &[("verdict", "deny"), ("reason", "no_grant")]);
    assert_eq!(upstream.accepted(), 0);
    assert_eq!(link.round_trip(get("bare.test:443", "/a")).status, 200, "an explicit port 443 matches the rule");
}
