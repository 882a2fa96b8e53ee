//! All egress paths of a guest (HTTP proxy, CONNECT, SOCKS5 and dependencies), with allowed, denied and evasive
//! requests.

use std::io::{Read, Write};
use std::net::Shutdown;

use nova_testkit::{
    GuestStream, HTTPS_PORT, Node, NodeOptions, POD_A, POD_B, POD_X, Upstream, assert_fields, boot_token,
    client_config, client_hello, has_fields, issue_cert, read_head, read_request, read_response, serve_echo,
    wait_until,
};
use rustls::{ClientConnection, ServerConnection, StreamOwned};
use serde_json::json;

use crate::credentials::support::is_egress_request;

fn get(url: &str, host: &str) -> String {
    format!("GET {url} HTTP/1.1\r\nHost: {host}\r\n\r\n")
}

/// Sends a SOCKS5 CONNECT request and returns the reply code.
pub(crate) fn socks_connect(
    link: &mut GuestStream,
    methods: &[u8],
    host: &str,
    port: u16,
) -> Result<u8, std::io::Error> {
    let mut greeting = vec![5, u8::try_from(methods.len()).unwrap()];
    greeting.extend(methods);
    link.write_all(&greeting)?;
    let mut auth_method = [0; 2];
    link.read_exact(&mut auth_method)?;

    if auth_method[1] == 0xff {
        return Ok(0xff);
    }

    let mut request = vec![5, 1, 0, 3, u8::try_from(host.len()).unwrap()];
    request.extend(host.as_bytes());
    request.extend(port.to_be_bytes());
    link.write_all(&request)?;
    let mut reply = [0; 10];
    link.read_exact(&mut reply)?;
    Ok(reply[1])
}

/// Starts a server that sends a banner, echoes until EOF, then sends `bye` and closes.
fn banner_echo_server(address: &str) -> Upstream {
    Upstream::start(address, |mut stream| {
        let _ = stream.write_all(b"220 hi\r\n");
        let mut buffer = [0; 4096];
        while let Ok(read @ 1..) = stream.read(&mut buffer) {
            if stream.write_all(&buffer[..read]).is_err() {
                return;
            }
        }

        let _ = stream.write_all(b"bye");
        let _ = stream.shutdown(Shutdown::Write);
    })
}

#[test]
fn never_dials_denied_destination() {
    let node = Node::start();
    let upstream = Upstream::http(&node.addr(80, 8081));
    let denied = [("plain.test", 8081), ("other.test", 8081), ("b.t.nova", HTTPS_PORT)];

    let ip_literal = node.ip(80);
    let mut count = 0;
    for (host, port) in denied.into_iter().chain([(ip_literal.as_str(), 8081)]) {
        let response = node.send_egress(get(&format!("http://{host}:{port}/"), host));
        assert_eq!(response.status, 403, "{host}: {response:?}");
        let response = node.send_egress(format!("CONNECT {host}:{port} HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n"));
        assert_eq!(response.status, 403, "{host}: {response:?}");
        assert_eq!(socks_connect(&mut node.connect_proxy(POD_X), &[0], host, port).unwrap(), 2, "{host}");
        count += 3;
    }

    // A dependency must match an entry in the endpoint's list exactly.
    for target in ["other.test:5432", "dep.test:5433", "DEP.test:5432", "dep.test:05432", "dep.test", "dep.test:5432:"]
    {
        let mut link = node.guest(POD_X).dial(2, boot_token(POD_X), target);
        assert!(link.is_closed(), "{target}");
        count += 1;
    }

    node.expect_records(count, &[("direction", "egress"), ("kind", "request"), ("verdict", "deny")]);
    assert_eq!(upstream.accepted(), 0);
    wait_until("all connections are closed", || node.open_connections("x") == 0 && node.connections().is_empty());
}

#[test]
fn rejects_invalid_proxy_requests() {
    let node =
        Node::start_with(NodeOptions::default().edit_rule("x-to-plain", json!({"http": {"paths": ["/", "/a/**"]}})));
    let upstream = node.plain_upstream();

    for (request, status) in [
        (get("/v1/things", "plain.test:8080"), 400),
        (get("https://plain.test:8080/", "plain.test:8080"), 403),
        ("TRACE http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n".to_owned(), 400),
        (get("http://user:secret@plain.test:8080/", "plain.test:8080"), 400),
        (get("http://plain.test:8080/a/../b", "plain.test:8080"), 400),
        (get("ftp://plain.test:8080/", "plain.test:8080"), 400),
        (get("ws://plain.test:8080/", "plain.test:8080"), 400),
        (get("wss://plain.test:8080/", "plain.test:8080"), 400),
        (get("http://2130706433:8080/", "x"), 400),
        (get("http://0x7f.1:8080/", "x"), 400),
        ("CONNECT plain.test HTTP/1.1\r\nHost: plain.test\r\n\r\n".to_owned(), 400),
        ("CONNECT plain.test: HTTP/1.1\r\nHost: plain.test\r\n\r\n".to_owned(), 400),
        ("CONNECT [plain.test]:8080 HTTP/1.1\r\nHost: plain.test\r\n\r\n".to_owned(), 400),
        ("CONNECT ::1:8080 HTTP/1.1\r\nHost: plain.test\r\n\r\n".to_owned(), 400),
    ] {
        let mut link = node.connect_proxy(POD_X);
        let response = link.round_trip(&request);
        assert_eq!(response.status, status, "{request:?}: {response:?}");
        assert!(!response.text().contains("secret"), "{response:?}");
        if request.starts_with("GET /v1") {
            assert!(response.text().contains("http://host/path"), "{response:?}");
        }
    }

    assert_eq!(upstream.accepted(), 0);
    assert!(!node.audit_records().iter().any(|record| record.to_string().contains("secret")));
}

#[test]
fn authorizes_by_uri_and_rewrites_host() {
    let node = Node::start();
    let upstream = node.plain_upstream();
    let mut link = node.connect_proxy(POD_X);
    let request = "GET http://PLAIN.test:8080/a?q=1 HTTP/1.1\r\nHost: denied.test\r\nProxy-Connection: keep-alive\r\n\
        Proxy-Authorization: Basic ZXZpbA==\r\nX-Forwarded-For: 6.6.6.6\r\nX-Forwarded-Client-Cert: URI=spiffe://evil\r\n\r\n";
    let response = link.round_trip(request);
    assert_eq!((response.status, response.text().as_str()), (200, "GET /a?q=1 HTTP/1.1"), "{response:?}");

    let received = upstream.received().remove(0).to_ascii_lowercase();
    assert!(received.contains("host: plain.test:8080\r\n") && received.matches("host:").count() == 1, "{received}");

    for stripped in ["denied", "proxy-", "6.6.6.6", "evil", "x-forwarded"] {
        assert!(!received.contains(stripped), "{stripped}: {received}");
    }

    // The source address is the workload's own.
    assert_eq!(upstream.peers.lock().unwrap()[0], node.ip(11));

    // Later requests on the connection are authorized separately, even when pipelined.
    link.send(format!(
        "{}DELETE http://plain.test:8080/b HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n{}",
        get("http://plain.test:8080/a", "plain.test:8080"),
        get("http://other.test:8080/c", "other.test:8080"),
    ));

    let statuses = [(); 3].map(|()| read_response(&mut link).unwrap().status);
    assert_eq!(statuses, [200, 403, 403]);
    assert_eq!(upstream.received().len(), 2);

    let record =
        node.expect_records(2, &[("direction", "egress"), ("kind", "request"), ("verdict", "allow")]).remove(0);
    assert_fields(&record, &[("rule", "x-to-plain"), ("path", "/a"), ("dest_host", "plain.test")]);
    assert_eq!(record["dest_addr"], node.addr(80, 8080));
}

#[test]
fn discards_payload_of_denied_connect() {
    for half_close in [true, false] {
        let node = Node::start_with(NodeOptions { half_close, ..NodeOptions::default() });
        let upstream = node.plain_upstream();
        let mut link = node.connect_proxy(POD_X);

        // A large payload follows the CONNECT immediately.
        link.send(format!(
            "CONNECT evil.test:443 HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n{}{}",
            get("http://plain.test:8080/", "plain.test:8080"),
            "x".repeat(100_000)
        ));

        let response = read_response(&mut link).expect("the 403 must not be lost to a reset");
        assert_eq!(response.status, 403, "the Host header must be ignored: {response:?}");
        assert_eq!(response.header("connection").as_deref(), Some("close"));
        assert_eq!(link.read_remaining().unwrap(), b"");
        assert_eq!(upstream.accepted(), 0);
        node.wait_for_records(1, is_egress_request);
    }
}

#[test]
fn relays_opaque_tunnel_with_half_close() {
    for half_close in [true, false] {
        let node = Node::start_with(NodeOptions { half_close, ..NodeOptions::default() });
        let upstream = banner_echo_server(&node.addr(80, 5432));

        for mode in ["connect", "connect with payload", "socks", "dependency"] {
            let mut link = match mode {
                "dependency" => node.guest(POD_X).dial(2, boot_token(POD_X), "dep.test:5432"),
                _ => node.connect_proxy(POD_X),
            };

            match mode {
                "socks" => assert_eq!(socks_connect(&mut link, &[2, 0], "TCP.test", 5432).unwrap(), 0),
                // The Host header of a CONNECT request is ignored.
                "connect" | "connect with payload" => {
                    let early = if mode == "connect" { "" } else { "early " };
                    link.send(format!("CONNECT tcp.test:5432 HTTP/1.1\r\nHost: 127.0.0.1:3128\r\n\r\n{early}"));
                    let head = read_head(&mut link).unwrap();
                    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
                    assert!(!head.to_ascii_lowercase().contains("content-length"), "{head}");
                }
                _ => {}
            }

            let mut banner = [0; 8];
            link.read_exact(&mut banner).unwrap();
            assert_eq!(&banner, b"220 hi\r\n");

            link.send("ping");
            link.finish();
            let expected = if mode == "connect with payload" { "early pingbye" } else { "pingbye" };
            assert_eq!(String::from_utf8_lossy(&link.read_remaining().unwrap()), expected, "{mode}");
        }

        assert_eq!(upstream.accepted(), 4);
        node.expect_records(4, &[("kind", "open"), ("direction", "egress")]);

        let closes = node.expect_records(4, &[("kind", "close"), ("direction", "egress")]);
        for close in closes {
            assert_fields(&close, &[("close", "done"), ("phase", "opaque")]);
            assert!(close["bytes_in"].as_u64() >= Some(4) && close["bytes_out"].as_u64() >= Some(15), "{close}");
        }
    }
}

#[test]
fn requires_sni_to_match_tunnel_host() {
    let node = Node::start();
    let config = node.web_tls_config("tcp.test", &[]);
    let upstream = Upstream::start(&node.addr(80, 5432), move |stream| {
        let server = ServerConnection::new(config.clone()).unwrap();
        let mut tls = StreamOwned::new(server, stream);
        let mut byte = [0];
        if tls.read_exact(&mut byte).is_ok() {
            let _ = tls.write_all(&byte);
        }
    });

    let tunnel = || node.open_tunnel(POD_X, "tcp.test:5432");
    for name in ["evil.test", "service-a.t.nova", "127.0.0.1"] {
        let client = ClientConnection::new(client_config(None), name.to_owned().try_into().unwrap());
        let mut tls = StreamOwned::new(client.unwrap(), tunnel());
        let result = tls.write_all(b"x").and_then(|()| tls.flush()).and_then(|()| tls.read(&mut [0]));
        let error = result.expect_err(name).to_string();
        assert!(error.contains("UnrecognisedName"), "{name}: {error}");
    }

    let closes = node.expect_records(3, &[("kind", "close"), ("reason", "sni_mismatch")]);
    assert!(closes.iter().all(|record| record["bytes_in"] == 0), "{closes:#?}");

    let client = ClientConnection::new(client_config(None), "tcp.test".try_into().unwrap()).unwrap();
    let mut tls = StreamOwned::new(client, tunnel());
    tls.write_all(b"x").and_then(|()| tls.flush()).unwrap();
    let mut echoed = [0];
    tls.read_exact(&mut echoed).unwrap();
    assert_eq!(&echoed, b"x");
    assert_eq!(upstream.accepted(), 4);
}

#[test]
fn passes_app_tls_to_tcp_port() {
    let node = Node::start();
    node.guest(POD_A).serve(serve_echo);
    let hello = client_hello("any.test");

    let mut link = node.open_tunnel(POD_X, "service-a.t.nova:7443");
    link.send(&hello);
    link.finish();
    assert_eq!(link.read_remaining().unwrap(), hello);
}

#[test]
fn rejects_app_tls_under_http_rules() {
    let node = Node::start();
    let mut link = node.open_tunnel(POD_X, "service-a.t.nova:8443");
    link.send([0x16, 3, 1, 0, 200, 1, 0, 0, 196, 3, 3]);
    link.wait_closed();
    node.expect_record(&[("kind", "request"), ("reason", "app_tls_to_workload")]);

    // The same applies to an external host with HTTP rules.
    let mut link = node.open_tunnel(POD_X, "plain.test:8080");
    link.send([0x16, 3, 1, 0, 200, 1, 0, 0, 196, 3, 3]);
    let mut alert = [0; 7];
    link.read_exact(&mut alert).unwrap();
    assert_eq!(alert, [0x15, 3, 3, 0, 2, 2, 49], "expected an access_denied alert");

    link.wait_closed();
    node.expect_record(&[("direction", "egress"), ("reason", "needs_opaque_grant")]);
}

#[test]
fn authorizes_each_request_in_tunnel() {
    let node =
        Node::start_with(NodeOptions::default().edit_rule("x-to-plain", json!({"http": {"paths": ["/a", "/a/**"]}})));
    let upstream = node.plain_upstream();
    for mode in ["connect", "socks"] {
        let mut link = node.connect_proxy(POD_X);
        if mode == "socks" {
            assert_eq!(socks_connect(&mut link, &[0], "plain.test", 8080).unwrap(), 0);
        } else {
            link.send("CONNECT plain.test:8080 HTTP/1.1\r\nHost: x\r\n\r\n");
            assert!(read_head(&mut link).unwrap().starts_with("HTTP/1.1 200"));
        }

        let before = upstream.received().len();
        assert_eq!(link.round_trip(get("/a", "plain.test:8080")).status, 200);
        assert_eq!(link.round_trip("DELETE /a HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n").status, 403);
        assert_eq!(link.round_trip(get("/a/%2e%2e/b", "plain.test:8080")).status, 400);
        assert_eq!(link.round_trip(get("/a", "other.test")).status, 400);
        assert_eq!(upstream.received().len(), before + 1);

        link.finish();
        assert_eq!(link.read_remaining().unwrap(), b"");
    }

    // Unrecognized bytes do not fall back to an opaque tunnel.
    for bytes in [&b"\x00\x01\x02random\r\n\r\n"[..], b"SSH-2.0-x\r\n\r\n", b"PRI * HTTP/3.0\r\n\r\nSM\r\n\r\n"] {
        let mut link = node.open_tunnel(POD_X, "plain.test:8080");
        let before = upstream.accepted();
        link.send(bytes);
        link.wait_closed();
        assert_eq!(upstream.accepted(), before, "{bytes:?}");
    }

    wait_until("all connections are closed", || node.open_connections("x") == 0 && node.connections().is_empty());
}

#[test]
fn originates_tls_on_explicit_port() {
    let node = Node::start();
    let api = Upstream::https(&node.addr(80, 9443), &node.web_cert("api.test"));
    let response = node.send_egress(get("http://api.test:9443/v1/things", "api.test:9443"));
    assert_eq!((response.status, response.text().as_str()), (200, "GET /v1/things HTTP/1.1"), "{response:?}");
    assert_eq!(api.received().len(), 1);
}

#[test]
#[ignore = "needs root (port 443)"]
fn originates_tls_on_default_port_443() {
    let node = Node::start();
    std::net::TcpListener::bind(node.addr(90, 443)).expect("this test requires permission to bind port 443");
    let upstream = Upstream::https(&node.addr(80, 443), &node.web_cert("up.test"));
    let response = node.send_egress(get("http://up.test/a", "up.test"));
    assert_eq!(response.status, 200, "{response:?}");

    let record = node.wait_for_record(|record| {
        is_egress_request(record) && has_fields(record, &[("dest_host", "up.test"), ("verdict", "allow")])
    });
    assert!(record["upgraded"] == true && record["dest_port"] == 443, "{record}");

    // Naming port 80 changes nothing, and the server does not see it.
    let response = node.send_egress(get("http://up.test:80/a", "up.test:80"));
    assert_eq!(response.status, 200, "{response:?}");
    assert!(!upstream.received().concat().contains(":80"), "{:?}", upstream.received());

    // The relay captures the same call as a connection to port 80.
    let mut link = node.connect_proxy(POD_X);
    assert_eq!(socks_connect(&mut link, &[0], "up.test", 80).unwrap(), 0);
    assert_eq!(link.round_trip("GET /a HTTP/1.1\r\nHost: up.test\r\n\r\n").status, 200);
}

#[test]
fn rejects_host_with_untrusted_certificate() {
    let node = Node::start();

    // The right name, but issued by the wrong CA.
    let unknown_ca = nova_identity::DevCa::generate().unwrap();
    let untrusted = Upstream::https(&node.addr(80, 9443), &issue_cert(&unknown_ca, "spiffe://web/api", "api.test"));
    let response = node.send_egress(get("http://api.test:9443/v1/a", "api.test:9443"));
    assert_eq!(response.status, 502, "{response:?}");

    let record = node.wait_for_record(is_egress_request);
    assert_fields(&record, &[("verdict", "error"), ("reason", "upstream_identity"), ("rule", "x-to-api")]);
    assert!(untrusted.received().is_empty());
}

#[test]
fn rejects_impostor_workload() {
    // service-a's name resolves to an impostor with b's valid SVID from the same trust domain.
    let node = Node::start_with(NodeOptions::default().with_host("service-a.t.nova", "NET.70"));
    let impostor = Upstream::https(&node.addr(70, 8443), &node.svid("b"));
    let response = node.send_egress(get("http://service-a.t.nova:8443/v1/orders/1", "service-a.t.nova"));
    assert_eq!(response.status, 502, "{response:?}");

    let record = node.wait_for_record(is_egress_request);
    assert_fields(&record, &[("reason", "upstream_identity"), ("rule", "x-to-a")]);
    assert!(impostor.accepted() == 1 && impostor.received().is_empty());
}

#[test]
fn resolves_local_workload_without_dns() {
    let hosts = ["service-a.t.nova", "plain.test"].map(|name| (name.to_owned(), String::new())).into();
    let node = Node::start_with(NodeOptions { hosts, ..NodeOptions::default() });
    let response = node.send_egress(get("http://service-a.t.nova:8443/v1/orders/1", "service-a.t.nova"));
    assert_eq!(response.status, 200, "{response:?}");

    let response = node.send_egress(get("http://plain.test:8080/v1/one", "plain.test"));
    assert_eq!(response.status, 502, "{response:?}");

    let record = node.expect_record(&[("reason", "resolve_failed"), ("detail", "dns_no_server")]);
    let replayed = node.admin(&serde_json::json!({"op": "replay", "decision_id": record["decision_id"]})).unwrap();
    assert!(replayed["notes"].to_string().contains("resolve_failed (dns_no_server)"), "{replayed}");
}

#[test]
fn authorizes_both_egress_and_ingress() {
    for half_close in [true, false] {
        let node = Node::start_with(NodeOptions { half_close, ..NodeOptions::default() });
        let response = node.send_egress(get("http://service-a.t.nova:8443/v1/orders/1", "service-a.t.nova"));
        assert_eq!(response.status, 200, "{response:?}");

        let received = node.app_requests().remove(0);
        assert!(received.contains("URI=spiffe://dev.invalid/t/t/w/x"), "{received}");
        assert!(received.to_ascii_lowercase().contains(&format!("x-forwarded-for: {}\r\n", node.ip(11))), "{received}");

        let records = node.expect_records(2, &[("kind", "request"), ("verdict", "allow"), ("rule", "x-to-a")]);
        assert_ne!(records[0]["direction"], records[1]["direction"]);

        // The declared dependency reaches the same workload, and each request is authorized.
        let mut link = node.guest(POD_X).dial(2, boot_token(POD_X), "service-a.t.nova:8443");
        assert_eq!(link.round_trip(get("/v1/orders/2", "service-a.t.nova:8443")).status, 200);
        assert_eq!(link.round_trip(get("/admin", "service-a.t.nova:8443")).status, 403);
        assert_eq!(node.app_requests().len(), 2);
        assert!(node.guest(POD_B).app.requests().is_empty());
    }
}

#[test]
fn ssrf_guard_blocks_special_addresses() {
    let rules = "
rules:
  - id: to-names
    tenant: t
    from: {workload: x}
    to: {external: '*.guard.test', port: 8080}
    http: {methods: [GET], paths: ['/**']}
    tls: none
  - {id: x-to-a, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}}
";

    let names = [
        ("loopback", "127.0.0.1"),
        ("metadata", "169.254.169.254"),
        ("mapped", "::ffff:169.254.169.254"),
        ("nat64", "64:ff9b::a9fe:a9fe"),
        ("private", "10.0.0.1"),
        ("own", "NET.21"),
        ("mixed", "1.1.1.1, 127.0.0.1"),
        ("any", "0.0.0.0"),
    ];

    let hosts = names.map(|(name, address)| (format!("{name}.guard.test"), address.to_owned())).into();
    let node = Node::start_with(NodeOptions { rules: rules.to_owned(), hosts, lab: false, ..NodeOptions::default() });
    let local = node.plain_upstream();

    for (name, _) in names {
        let url = format!("http://{name}.guard.test:8080/");
        let response = node.send_egress(get(&url, name));
        assert_eq!(response.status, 403, "{name}: {response:?}");
    }

    let records = node.wait_for_records(names.len(), is_egress_request);
    assert!(records.iter().all(|record| record["reason"] == "address_forbidden"), "{records:#?}");
    assert_eq!(local.accepted(), 0);
}

#[test]
fn blocks_own_listeners_by_alias_or_ip() {
    // Even in lab mode, the node's listeners are reachable only under a rule for their workload. `b` has none.
    let rules = "
rules:
  - id: to-alias
    tenant: t
    from: {workload: x}
    to: {external: alias.test, port: 8443, addresses: [NET.0/24]}
  - {id: to-range, tenant: t, from: {workload: x}, to: {cidr: NET.0/24, port: 8443}}
  - {id: x-to-a, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}}
";

    let hosts = vec![("alias.test".to_owned(), "NET.21".to_owned())];
    let node = Node::start_with(NodeOptions { rules: rules.to_owned(), hosts, ..NodeOptions::default() });
    for host in ["alias.test".to_owned(), node.ip(31)] {
        let response = node.send_egress(format!("CONNECT {host}:8443 HTTP/1.1\r\nHost: x\r\n\r\n"));
        assert_eq!(response.status, 403, "{host}: {response:?}");
    }

    let records = node.wait_for_records(2, is_egress_request);
    assert!(records.iter().all(|record| record["reason"] == "address_forbidden"), "{records:#?}");
}

#[test]
fn returns_502_on_upstream_failure() {
    let node = Node::start();
    let response = node.send_egress(get("http://plain.test:8080/", "plain.test:8080"));
    assert_eq!(response.status, 502, "{response:?}");

    node.expect_record(&[("reason", "upstream_refused"), ("close", "upstream_refused")]);
    let _upstream = Upstream::start(&node.addr(80, 8080), |mut stream| {
        let _ = stream.read(&mut [0; 4096]);
        let _ =
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n");
        let _ = stream.read(&mut [0; 4096]);
    });

    // The circuit breaker stays open for a second after the refused connection.
    wait_until("the malformed response is audited", || {
        let response = node.send_egress(get("http://plain.test:8080/", "plain.test:8080"));
        assert_eq!(response.status, 502, "{response:?}");
        node.audit_records().iter().any(|record| has_fields(record, &[("reason", "upstream_malformed")]))
    });
    assert_eq!(socks_connect(&mut node.connect_proxy(POD_X), &[0], "tcp.test", 5432).unwrap(), 5);
}

#[test]
fn audits_malformed_body_as_client_error() {
    let node = Node::start();
    let upstream = node.plain_upstream();
    let mut link = node.connect_proxy(POD_X);
    link.send("POST http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n");
    wait_until("the request is in flight", || upstream.accepted() == 1);
    link.send("zz\r\nGET http://plain.test:8080/smuggled HTTP/1.1\r\n\r\n");
    assert_eq!(read_response(&mut link).unwrap().status, 400);

    link.wait_closed();
    node.wait_idle(&["x"]);
    let record = node.wait_for_record(is_egress_request);

    // The verdict depends on whether the request head had already been forwarded.
    assert!(record["reason"] == "malformed" && record["verdict"] != "allow", "{record}");
    assert!(upstream.received().is_empty());
}

#[test]
fn authorizes_socks_ipv6_destination() {
    let node = Node::start();
    let mut link = node.connect_proxy(POD_X);
    link.send([5, 1, 0]);
    link.read_exact(&mut [0; 2]).unwrap();
    let mut request = vec![5, 1, 0, 4];
    request.extend("2606:4700::1111".parse::<std::net::Ipv6Addr>().unwrap().octets());
    request.extend(443_u16.to_be_bytes());
    link.send(request);
    let mut reply = [0; 10];
    link.read_exact(&mut reply).unwrap();
    assert_eq!(reply[1], 2, "expected the reply \"connection not allowed by ruleset\"");

    let record = node.wait_for_record(is_egress_request);
    assert_fields(&record, &[("reason", "no_grant"), ("dest_host", "2606:4700::1111")]);

    // BIND and UDP ASSOCIATE are not supported.
    for command in [2, 3] {
        let mut link = node.connect_proxy(POD_X);
        link.send([5, 1, 0]);
        link.read_exact(&mut [0; 2]).unwrap();
        link.send([5, command, 0, 1, 1, 1, 1, 1, 1, 187]);
        link.read_exact(&mut reply).unwrap();
        assert_eq!(reply[1], 7);
    }

    node.expect_records(2, &[("reason", "unsupported")]);
}

#[test]
fn dechunks_response_for_http10_client() {
    let node = Node::start();
    let _upstream = Upstream::start(&node.addr(80, 8080), |mut stream| {
        while read_request(&mut stream).is_ok() {
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nold\r\n0\r\n\r\n");
        }
    });

    let mut link = node.connect_proxy(POD_X);
    link.send("GET http://plain.test:8080/ HTTP/1.0\r\n\r\n");
    let text = String::from_utf8(link.read_remaining().unwrap()).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.0 200") && body == "old", "{text}");
    assert!(!head.to_ascii_lowercase().contains("transfer-encoding"), "{text}");
}

#[test]
fn streams_large_bodies_intact() {
    for half_close in [true, false] {
        let node = Node::start_with(NodeOptions { half_close, ..NodeOptions::default() });
        let _upstream = Upstream::start(&node.addr(80, 8080), |mut stream| {
            while let Ok(request) = read_request(&mut stream) {
                let body = request.split_once("\r\n\r\n").unwrap().1;
                let length = body.len();
                let response =
                    format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{length:x}\r\n{body}\r\n0\r\n\r\n");
                let _ = stream.write_all(response.as_bytes());
            }
        });

        let mut link = node.connect_proxy(POD_X);
        let chunk = "0123456789".repeat(100_000);
        link.send(
            "PUT http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\nTransfer-Encoding: chunked\r\n\r\n",
        );

        for _ in 0..8 {
            link.send(format!("{:x}\r\n{chunk}\r\n", chunk.len()));
        }

        link.send("0\r\n\r\n");
        let response = read_response(&mut link).unwrap();
        let echoed = response.text();
        assert_eq!(response.status, 200);
        assert_eq!(echoed.matches("0123456789").count(), 800_000);

        let record = node.wait_for_record(is_egress_request);
        assert_eq!(record["bytes_in"], 8_000_000, "{record}");
    }
}
