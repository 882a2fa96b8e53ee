//! Compatibility with the requests and responses of stock clients and servers, and the limits of that leniency.

use std::io::{Read, Write};

use base64::Engine as _;
use nova_testkit::upstream::tls::{LeafCert, TlsUpstream, dns};
use nova_testkit::{
    Node, NodeOptions, POD_A, POD_X, RULES, Upstream, client_hello, decision_input, header, read_head, read_raw_head,
    read_request, read_response,
};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa};
use serde_json::json;

fn plain_request(method: &str, target: &str, headers: &str) -> String {
    format!("{method} http://plain.test:8080{target} HTTP/1.1\r\nHost: plain.test:8080\r\n{headers}\r\n")
}

fn echo_server(node: &Node) -> Upstream {
    Upstream::start(&node.addr(80, 5432), |stream| drop(std::io::copy(&mut &stream, &mut &stream)))
}

/// Sends each message through a tunnel to the echo server, and returns whether all of them came back.
fn is_echoed(node: &Node, host: &str, messages: &[&[u8]]) -> bool {
    let mut link = node.connect_proxy(POD_X);
    link.send(format!("CONNECT {host}:5432 HTTP/1.1\r\n\r\n"));
    assert!(read_head(&mut link).unwrap().starts_with("HTTP/1.1 200"));

    messages.iter().all(|message| {
        link.send(message);
        let mut echo = vec![0; message.len()];
        link.read_exact(&mut echo).is_ok() && echo == *message
    })
}

#[test]
fn checks_sni_after_postgres_ssl_request() {
    let node = Node::start();
    let _upstream = echo_server(&node);
    let ssl_request = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];
    assert!(is_echoed(&node, "tcp.test", &[&ssl_request, &client_hello("tcp.test")]));
    assert!(!is_echoed(&node, "tcp.test", &[&ssl_request, &client_hello("evil.test")]));
    let record = node.expect_record(&[("reason", "sni_mismatch"), ("sni", "evil.test")]);
    assert_eq!(record["bytes_in"], 8, "{record}");
}

#[test]
fn forwards_messages_that_start_like_tls() {
    let node = Node::start();
    let _upstream = echo_server(&node);
    let mongodb = |length: u32| [length.to_le_bytes().to_vec(), vec![b'a'; length as usize - 4]].concat();
    for message in [mongodb(0x216), mongodb(0x316), vec![0x16], vec![0x16, 3, 0], vec![0xff, 0xfd, 1]] {
        assert!(is_echoed(&node, "tcp.test", &[&message, b"more"]), "{message:?}");
    }
}

#[test]
fn missing_sni_needs_rule_option() {
    let node = Node::start_with(NodeOptions::default().edit_rule("x-to-dep", json!({"sni": "optional"})));
    let _upstream = echo_server(&node);
    let hello_without_sni = client_hello("192.0.2.1");
    assert!(is_echoed(&node, "dep.test", &[&hello_without_sni]));
    assert!(!is_echoed(&node, "dep.test", &[&client_hello("evil.test")]));
    assert!(!is_echoed(&node, "tcp.test", &[&hello_without_sni]));

    let record = node.expect_record(&[("reason", "sni_mismatch"), ("detail", "no_name")]);
    assert!(record["fault"].as_str().is_some_and(|fault| fault.contains("sni: optional")), "{record}");
}

#[test]
fn preserves_header_name_case() {
    let node = Node::start();
    let _upstream = Upstream::start(&node.addr(80, 8080), |mut stream| {
        let request = read_raw_head(&mut stream).unwrap();
        let head =
            format!("HTTP/1.1 200 OK\r\nx-amz-meta-sha256: 1\r\nETag: 2\r\nContent-Length: {}\r\n\r\n", request.len());
        stream.write_all((head + &request).as_bytes()).unwrap();
    });

    let mut link = node.connect_proxy(POD_X);
    link.send(plain_request("PUT", "/", "x-amz-meta-userId: 1\r\nSOAPAction: 2\r\ncontent-LENGTH: 0\r\n"));
    let [response, request] = [(); 2].map(|()| read_raw_head(&mut link).unwrap());
    assert!(response.contains("\r\nx-amz-meta-sha256: 1\r\nETag: 2\r\n"), "{response}");

    for line in ["x-amz-meta-userId: 1", "SOAPAction: 2", "Content-Length: 0"] {
        assert!(request.lines().any(|actual| actual == line), "{line} in {request}");
    }
}

#[test]
fn client_cannot_respell_framing_or_identity_headers() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, _| {
        let request = read_raw_head(&mut link).unwrap();
        link.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{request}", request.len()));
        let _ = link.read_remaining();
    });

    let mut tls = node.connect_https();
    tls.send("POST /v1/orders/1 HTTP/1.1\r\nhOST: a\r\nx-FORWARDED-client-cert: me\r\ntRANSFER-encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n");

    let forwarded = read_response(&mut tls).unwrap().text();
    for start in ["Host: a", "X-Forwarded-Client-Cert: By=", "Transfer-Encoding: chunked"] {
        assert!(forwarded.lines().any(|line| line.starts_with(start)), "{start} in {forwarded}");
    }
}

#[test]
fn forwards_204_with_length_and_drops_connection() {
    let node = Node::start();
    let responses = ["Content-Length: 2\r\n\r\n", "Content-Length: 2\r\n\r\n{}", "Transfer-Encoding: chunked\r\n\r\n"];
    let upstream = Upstream::start(&node.addr(80, 8080), move |mut stream| {
        while let Ok(request) = read_request(&mut stream) {
            let index: usize = request["GET /".len()..][..1].parse().unwrap();
            let _ = stream.write_all(format!("HTTP/1.1 204 No Content\r\n{}", responses[index]).as_bytes());
        }
    });

    let mut link = node.connect_proxy(POD_X);
    for index in [0, 1, 2, 0] {
        let response = link.round_trip(plain_request("GET", &format!("/{index}"), ""));
        assert_eq!(response.status, 204);
        assert_eq!(response.header("content-length"), None);
        assert_eq!(response.header("transfer-encoding"), None);
    }

    assert_eq!(upstream.accepted(), 4, "a late body must not become the next response");
}

#[test]
fn late_body_reaches_no_other_client() {
    for (method, status) in [("HEAD", "200 OK"), ("GET", "304 Not Modified")] {
        let options = NodeOptions { workers: 1, ..NodeOptions::default() };
        let node = Node::start_with(
            options.edit_rule("x-to-plain", json!({"http": {"methods": ["GET", "HEAD"], "paths": ["/**"]}})),
        );

        // The first response has no framing header, and its body arrives only with the connection's next request.
        let _upstream = Upstream::start(&node.addr(80, 8080), move |mut stream| {
            let mut next_body = "fresh";
            while let Ok(request) = read_request(&mut stream) {
                let mut response = format!("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n{next_body}");
                if request.contains("/first") {
                    response = format!("HTTP/1.1 {status}\r\n\r\n");
                    next_body = "stale";
                }
                stream.write_all(response.as_bytes()).unwrap();
            }
        });

        let mut first = node.connect_proxy(POD_X);
        first.send(plain_request(method, "/first", ""));
        assert!(read_head(&mut first).unwrap().contains(status));

        let second = node.connect_proxy(POD_X).round_trip(plain_request("GET", "/second", ""));
        assert_eq!(second.text(), "fresh", "{method}");
    }
}

#[test]
fn method_override_needs_both_methods() {
    let node = Node::start();
    let upstream = node.plain_upstream();

    for (target, headers, status) in [
        ("/", "X-HTTP-Method-Override: GET\r\n", 200),
        ("/?_method=put", "", 200),
        ("/", "x_http_method: DELETE\r\n", 403),
        ("/?_method=DELETE", "", 403),
        ("/?_method=PUT", "X-Method-Override: GET\r\n", 400),
        ("/", "X-HTTP-Method-Override: TRACE\r\n", 400),
    ] {
        let response = node.send_egress(plain_request("POST", target, headers));
        assert_eq!(response.status, status, "{target} {headers}");
        assert!(status != 403 || response.text().contains("both POST and DELETE"), "{}", response.text());
    }

    assert_eq!(node.send_egress(plain_request("DELETE", "/", "X-HTTP-Method-Override: GET\r\n")).status, 403);
    let requests = upstream.received();
    assert_eq!((requests.len(), header(&requests[0], "x-http-method-override").as_deref()), (2, Some("GET")));

    let record =
        node.wait_for_record(|record| record["verdict"] == "allow" && record["input"]["method_override"] == "PUT");
    assert_eq!(decision_input(&record)["method_override"], "PUT");
}

#[test]
fn literal_paths_need_rule_option() {
    let http = json!({"http": {"paths": ["/bucket/**"], "literal_paths": true}});
    let node = Node::start_with(NodeOptions::default().edit_rule("x-to-plain", http));
    let upstream = node.plain_upstream();

    for key in ["a%5Cb", "a%252Fb", "a/../b", "a/./b", "a//b", "%2Fa", "line%0Abreak", "a%2Fb?x=.."] {
        let response = node.send_egress(plain_request("GET", &format!("/bucket/{key}"), ""));
        assert_eq!((response.status, response.text()), (200, format!("GET /bucket/{key} HTTP/1.1")));
    }

    let record = node.wait_for_record(|record| record["path"] == "/bucket/a/../b");
    assert_eq!(decision_input(&record)["path"], "/bucket/a/../b");

    for (target, status) in [("/other/../bucket/a", 403), ("/bucket/a%00b", 400), ("/bucket/a\\b", 400)] {
        assert_eq!(node.send_egress(plain_request("GET", target, "")).status, status, "{target}");
    }

    assert_eq!(node.send_egress(plain_request("TRACE", "/bucket/a%5Cb", "")).status, 400);
    assert_eq!(upstream.received().len(), 8);

    let strict = node.send_egress("GET http://api.test:9443/v1/a%5Cb HTTP/1.1\r\nHost: api.test\r\n\r\n");
    assert!(strict.status == 400 && strict.text().contains("literal_paths"), "{strict:?}");
}

#[test]
fn https_target_leaves_only_over_tls() {
    let node = Node::start_with(NodeOptions::default().edit_rule("x-to-tcp", json!({"to": {"ca": "web-ca"}})));
    let https = |host: &str, port: u16| Upstream::https(&node.addr(80, port), &node.web_cert(host));
    let _originated = https("api.test", 9443);
    let passthrough = https("tcp.test", 5432);
    let plaintext = node.plain_upstream();
    let get = |url: &str| node.send_egress(format!("GET {url} HTTP/1.1\r\nHost: ignored\r\n\r\n")).status;
    assert_eq!(get("https://api.test:9443/v1/a"), 200);
    assert_eq!(get("https://api.test:9443/other"), 403);
    assert_eq!(get("https://tcp.test:5432/a"), 200);

    // The plaintext request must not be sent on the pooled TLS connection, nor the reverse.
    assert_eq!((get("http://tcp.test:5432/a"), passthrough.received().len()), (502, 1));
    assert_eq!((get("https://plain.test:8080/"), plaintext.accepted()), (403, 0));

    node.expect_record(&[("reason", "tls_downgrade")]);
    assert_eq!(get("https://api.test/v1/a"), 403);
    node.wait_for_record(|record| record["reason"] == "no_grant" && record["dest_port"] == 443);
}

#[test]
fn accepts_self_signed_upstream_named_as_ca() {
    let node = Node::start();
    let server = |is_ca: bool, name: &'static str, edit: fn(&mut CertificateParams)| {
        LeafCert::self_signed(|params| {
            params.distinguished_name.push(DnType::CommonName, "api.test");
            params.subject_alt_names = dns(&[name]);
            params.key_usages = Vec::new();
            params.is_ca = if is_ca { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::ExplicitNoCa };
            edit(params);
        })
    };

    let unpinned = server(true, "api.test", |_| {});
    let host = TlsUpstream::start_ok(&node.addr(80, 9443), unpinned.server_config(&["http/1.1"]));
    let status = |pinned: &LeafCert, presented: &LeafCert| {
        let der = base64::engine::general_purpose::STANDARD.encode(&pinned.chain[0]);
        let pem = json!(format!("-----BEGIN CERTIFICATE-----\n{der}\n-----END CERTIFICATE-----\n"));
        node.publish(&RULES.replace("pem_file: web-ca.pem", &format!("pem: {pem}")));
        host.set_config(presented.server_config(&["http/1.1"]));
        node.send_egress("GET http://api.test:9443/v1/a HTTP/1.1\r\nHost: api.test\r\n\r\n").status
    };

    for (case, leaf, expected) in [
        ("CA", server(true, "api.test", |_| {}), 200),
        ("not a CA", server(false, "api.test", |_| {}), 200),
        ("common name only", server(true, "api.test", |params| params.subject_alt_names.clear()), 200),
        ("wrong name", server(true, "other.test", |_| {}), 502),
        ("expired", server(false, "api.test", |params| params.not_after = rcgen::date_time_ymd(2001, 1, 1)), 502),
    ] {
        assert_eq!(status(&leaf, &leaf), expected, "{case}");
    }

    assert_eq!(status(&server(true, "api.test", |_| {}), &unpinned), 502);
}

#[test]
fn response_header_timeout_is_configurable() {
    let node = Node::start_with(NodeOptions::default().with_limits("x", json!({"response_timeout_ms": 200})));
    let _upstream = Upstream::start(&node.addr(80, 8080), |mut stream| drop(stream.read_to_end(&mut Vec::new())));
    assert_eq!(node.send_egress(plain_request("GET", "/", "")).status, 504);
}
