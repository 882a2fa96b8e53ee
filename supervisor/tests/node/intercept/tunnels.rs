//! Intercepted tunnels, and tunnels that must not be intercepted. Rejections come first.

use std::io::{Read, Write};
use std::sync::Arc;

use nova_identity::DevCa;
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_B, POD_X, Upstream, assert_fields, boot_token, has_fields, header,
    issue_cert, read_response, read_response_with, wait_until, yaml_patch,
};
use rustls::{ClientConfig, HandshakeKind, StreamOwned};
use serde_json::json;

use super::support::{
    ADDED_RULE, INTERCEPTED_HOST, OPAQUE_HOST, PORT, RULES, client_config, client_config_with_alpn,
    client_config_with_versions, client_hello, connect_tls, fetch_trust_bundle, handshake, open_tunnel, options,
    send_request, start, start_upstream, tls_client, with_offline_root,
};

/// Returns the start of a ClientHello that declares a length of 20,000 bytes.
fn oversized_hello() -> Vec<u8> {
    let message = [&[1, 0, 0x4e, 0x20, 3, 3][..], &[7; 17_000]].concat();
    let records = message.chunks(16_000).map(|part| {
        let length = u16::try_from(part.len()).unwrap().to_be_bytes();
        [&[0x16, 3, 1], &length[..], part].concat()
    });
    records.flatten().collect()
}

/// Returns an Encrypted Client Hello as an observer sees it: the outer SNI names the provider.
fn ech_hello() -> Vec<u8> {
    let mut message = client_hello(&client_config(""), "ech-provider.test");
    let ech = [0xfe, 0x0d, 0, 11, 0, 0, 1, 0, 1, 9, 0, 0, 0, 1, 7];
    message.extend(ech);

    // Patch the three lengths that cover the extension: record, handshake message and extension list.
    let random = 5 + 4 + 2 + 32;
    let session = usize::from(message[random]);
    let suites = random + 1 + session;
    let suites_length = usize::from(u16::from_be_bytes([message[suites], message[suites + 1]]));
    let compressions = suites + 2 + suites_length;
    let extensions = compressions + 1 + usize::from(message[compressions]);

    for offset in [3, 7, extensions] {
        let length = u16::from_be_bytes([message[offset], message[offset + 1]]) + 15;
        message[offset..offset + 2].copy_from_slice(&length.to_be_bytes());
    }

    message
}

fn without_sni(config: &Arc<ClientConfig>) -> Arc<ClientConfig> {
    let mut config = ClientConfig::clone(config);
    config.enable_sni = false;
    Arc::new(config)
}

#[test]
fn rejects_sni_mismatch_when_intercepting() {
    let (node, upstream) = start(options());
    let config = client_config(&fetch_trust_bundle(&node, POD_X).unwrap());
    let hellos = [
        (client_hello(&config, "evil.test"), "different_sni", "evil.test"),
        (ech_hello(), "different_sni", "ech-provider.test"),
        (oversized_hello(), "hello_too_long", ""),
    ];

    for (index, (bytes, detail, name)) in hellos.into_iter().enumerate() {
        let mut link = open_tunnel(&node, INTERCEPTED_HOST, PORT);
        link.send(bytes);
        assert!(link.is_closed(), "{detail}: expected a close without data");
        let records = node.expect_records(index + 1, &[("verdict", "deny"), ("reason", "sni_mismatch")]);
        assert_eq!(records[index]["sni"].as_str().unwrap_or_default(), name);
        assert_fields(&records[index], &[("detail", detail), ("dest_host", INTERCEPTED_HOST)]);
    }

    assert_eq!(upstream.accepted(), 0);
}

#[test]
fn accepts_hello_without_sni() {
    let node = Node::start_with(options());
    let config = without_sni(&client_config(&fetch_trust_bundle(&node, POD_X).unwrap()));
    let mut client = rustls::ClientConnection::new(config, INTERCEPTED_HOST.try_into().unwrap()).unwrap();
    client.complete_io(&mut open_tunnel(&node, INTERCEPTED_HOST, PORT)).unwrap();
}

#[test]
fn rejects_malformed_client_hello() {
    let (node, upstream) = start(options());
    let mut link = open_tunnel(&node, INTERCEPTED_HOST, PORT);
    link.send([0x16, 3, 1, 0, 4, 9, 9, 9, 9]);
    assert!(link.is_closed(), "expected a close without data");
    node.expect_record(&[("reason", "handshake_failed"), ("dest_host", INTERCEPTED_HOST)]);
    assert_eq!(upstream.accepted(), 0);
}

#[test]
fn rejects_sni_mismatch_in_passthrough() {
    let node = Node::start_with(options());
    let upstream = Upstream::start(&node.addr(80, PORT), |mut stream| {
        let mut byte = [0];
        assert!(!matches!(stream.read(&mut byte), Ok(1..)), "the ClientHello reached the upstream");
    });

    let config = client_config("");
    let hellos = [
        (client_hello(&config, "evil.test"), "evil.test"),
        (client_hello(&without_sni(&config), OPAQUE_HOST), ""),
        (ech_hello(), "ech-provider.test"),
        (oversized_hello(), ""),
    ];

    for (index, (bytes, name)) in hellos.into_iter().enumerate() {
        let mut link = open_tunnel(&node, OPAQUE_HOST, PORT);
        link.send(bytes);
        assert_eq!(link.read_remaining().unwrap(), [0x15, 3, 3, 0, 2, 2, 112], "unrecognized name");
        let records = node.expect_records(index + 1, &[("kind", "close"), ("reason", "sni_mismatch")]);
        assert_eq!(records[index]["sni"].as_str().unwrap_or_default(), name);
        assert_eq!(records[index]["dest_host"], OPAQUE_HOST);
    }

    wait_until("every tunnel was dialed before its first byte", || upstream.accepted() == 4);
}

#[test]
fn reassembles_fragmented_client_hello() {
    let (node, _upstream) = start(options());
    let config = client_config(&fetch_trust_bundle(&node, POD_X).unwrap());
    let mut link = open_tunnel(&node, INTERCEPTED_HOST, PORT);
    let mut client = tls_client(&config, INTERCEPTED_HOST);
    let mut bytes = Vec::new();
    client.write_tls(&mut bytes).unwrap();

    for byte in bytes {
        link.send([byte]);
    }

    while client.is_handshaking() {
        client.complete_io(&mut link).unwrap();
    }

    let mut tls = StreamOwned::new(client, link);
    assert_eq!(send_request(&mut tls, "GET", "/v1/a", "look.test:9443").status, 200);
}

#[test]
fn rejects_nested_tls_and_connect() {
    let (node, upstream) = start(options());
    let config = client_config(&fetch_trust_bundle(&node, POD_X).unwrap());
    for bytes in [
        client_hello(&config, INTERCEPTED_HOST),
        b"\x00\xff random bytes\r\n\r\n".to_vec(),
        b"SSH-2.0-x\r\n\r\n".to_vec(),
    ] {
        let mut tls = connect_tls(&node, &config, INTERCEPTED_HOST).unwrap();
        tls.write_all(&bytes).unwrap();
        let mut received = Vec::new();
        let _ = tls.read_to_end(&mut received);
        assert!(received.is_empty() || received.starts_with(b"HTTP/1.1 400"), "{}", String::from_utf8_lossy(&received));
    }

    node.expect_records(3, &[("verdict", "deny"), ("reason", "malformed")]);
    let mut tls = connect_tls(&node, &config, INTERCEPTED_HOST).unwrap();
    write!(tls, "CONNECT look.test:9443 HTTP/1.1\r\nHost: look.test:9443\r\n\r\n").unwrap();
    let response = read_response_with(&mut tls, false).unwrap();
    assert_eq!(response.status, 400, "{response:?}");
    assert_eq!(upstream.accepted(), 0);
}

#[test]
fn audits_client_rejecting_ca() {
    let (node, upstream) = start(options());
    let pem = fetch_trust_bundle(&node, POD_X).unwrap();

    let untrusted_ca = DevCa::generate().unwrap().certificate_pem();
    for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
        let config = client_config_with_versions(&untrusted_ca, &[version]);
        assert!(connect_tls(&node, &config, INTERCEPTED_HOST).is_err());
    }

    // Some clients pin the certificate and close after the handshake.
    drop(connect_tls(&node, &client_config(&pem), INTERCEPTED_HOST).unwrap());

    // Others close without an alert as soon as they see the certificate.
    let mut link = open_tunnel(&node, INTERCEPTED_HOST, PORT);
    link.send(client_hello(&client_config(&pem), INTERCEPTED_HOST));
    link.read_exact(&mut [0]).unwrap();
    drop(link);

    let records = node.wait_for_records(4, |record| record["reason"] == "client_rejected_ca");
    let details: Vec<_> = records.iter().map(|record| record["detail"].as_str().unwrap()).collect();
    for prefix in ["unknown_ca: ", "closed "] {
        assert_eq!(details.iter().filter(|detail| detail.starts_with(prefix)).count(), 2, "{details:#?}");
    }

    for record in &records {
        assert!(record["detail"].as_str().is_some_and(|detail| detail.contains("use tls: passthrough")), "{record}");
        assert_fields(record, &[("verdict", "error"), ("method", "CONNECT"), ("dest_host", INTERCEPTED_HOST)]);
        assert_eq!(record["intercepted"], true);
    }

    assert_eq!(upstream.accepted(), 0);
}

#[test]
fn scopes_ca_to_its_pod() {
    let node = Node::start_with(options());
    let pod_ca = fetch_trust_bundle(&node, POD_X).unwrap();
    assert!(!pod_ca.contains("PRIVATE"), "trust bundle contains a private key");
    assert_eq!(fetch_trust_bundle(&node, POD_X).unwrap(), pod_ca, "the CA should be generated only once");
    assert_eq!(fetch_trust_bundle(&node, POD_B).as_deref(), Some(""), "b has no intercepting rule");

    let mut link = node.guest(POD_X).dial(6, boot_token(POD_B), "");
    assert!(link.is_closed());

    node.expect_record(&[("verdict", "deny"), ("reason", "wrong_token")]);

    // Hosts of non-intercepting rules get no certificate from x's CA.
    let mut link = open_tunnel(&node, "api.test", PORT);
    link.send(client_hello(&client_config(&pod_ca), "api.test"));
    assert_eq!(link.read_remaining().unwrap(), [0x15, 3, 3, 0, 2, 2, 49], "access denied");
    node.expect_record(&[("reason", "needs_opaque_grant"), ("dest_host", "api.test")]);
}

#[test]
fn new_host_requires_guest_restart() {
    let (node, upstream) = start(options());
    let config = client_config(&fetch_trust_bundle(&node, POD_X).unwrap());
    node.publish(&format!("{RULES}{ADDED_RULE}"));
    assert!(connect_tls(&node, &config, "later.test").is_err());

    let record = node.wait_for_record(|record| record["reason"] == "intercept_needs_restart");
    assert_fields(&record, &[("verdict", "deny"), ("dest_host", "later.test")]);

    // Hosts that the CA already covers keep working.
    let mut tls = connect_tls(&node, &config, INTERCEPTED_HOST).unwrap();
    assert_eq!(send_request(&mut tls, "GET", "/v1/a", "look.test:9443").status, 200);
    assert_eq!(upstream.accepted(), 1);
}

#[test]
fn requires_restart_if_ca_never_requested() {
    let node = Node::start_with(options());
    assert!(connect_tls(&node, &client_config(""), INTERCEPTED_HOST).is_err());
    node.expect_record(&[("verdict", "deny"), ("reason", "intercept_needs_restart")]);
}

#[test]
fn authorizes_and_audits_each_request() {
    let (node, upstream) = start(options());
    let pem = fetch_trust_bundle(&node, POD_X).unwrap();
    for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
        let config = client_config_with_versions(&pem, &[version]);
        let mut tls = connect_tls(&node, &config, INTERCEPTED_HOST).unwrap();
        assert_eq!(tls.conn.alpn_protocol(), Some(&b"http/1.1"[..]));

        let response = send_request(&mut tls, "GET", "/v1/a?secret=1", "look.test:9443");
        assert_eq!(response.text(), "GET /v1/a?secret=1 HTTP/1.1");
        assert_eq!(send_request(&mut tls, "GET", "/admin", "look.test:9443").status, 403);
        assert_eq!(send_request(&mut tls, "DELETE", "/v1/a", "look.test:9443").status, 403);
        assert_eq!(send_request(&mut tls, "GET", "/v1/a", "api.test:9443").status, 400, "mismatched Host header");
        assert_eq!(send_request(&mut tls, "GET", "https://api.test:9443/v1/a", "look.test:9443").status, 400);
        assert_eq!(send_request(&mut tls, "GET", "/v1/b", "look.test:9443").status, 200);
    }

    let requests = upstream.received();
    let request_lines: Vec<_> = requests.iter().map(|request| request.lines().next().unwrap_or_default()).collect();
    let expected = ["GET /v1/a?secret=1 HTTP/1.1", "GET /v1/b HTTP/1.1"];
    assert_eq!(request_lines, [expected, expected].concat());

    let records = node.wait_for_records(12, |record| record["intercepted"] == true && record["method"] != "CONNECT");
    let allowed = records.iter().filter(|record| has_fields(record, &[("verdict", "allow"), ("rule", "look")]));
    assert_eq!(allowed.count(), 4);
    assert!(records.iter().all(|record| !record.to_string().contains("secret=1")));
    node.wait_for_records(2, |record| record["intercepted"] == true && record["method"] == "CONNECT");
}

#[test]
fn injects_credential() {
    let key = json!({"name": "key", "form": "bearer", "hosts": ["look.test"], "owner": "o"});
    let granted = json!({"credentials": [key], "rules": {"look": {"credential": "key"}}});
    let node = Node::start_with(NodeOptions {
        rules: yaml_patch::edit(RULES, granted),
        sections: "[credentials]\ndir = \"secrets\"\n".to_owned(),
        prepare: |dir, _| {
            std::fs::create_dir(dir.join("secrets")).unwrap();
            std::fs::write(dir.join("secrets/key"), "s3cr3t").unwrap();
            let mode = std::os::unix::fs::PermissionsExt::from_mode(0o400);
            std::fs::set_permissions(dir.join("secrets/key"), mode).unwrap();
        },
        ..options().edit_endpoint("x", json!({"credentials": ["key"]}))
    });

    let upstream = start_upstream(&node, INTERCEPTED_HOST);
    let config = client_config(&fetch_trust_bundle(&node, POD_X).unwrap());
    let mut tls = connect_tls(&node, &config, INTERCEPTED_HOST).unwrap();
    let request = "GET /v1/a HTTP/1.1\r\nHost: look.test:9443\r\nAuthorization: Bearer own\r\n\r\n";
    tls.write_all(request.as_bytes()).unwrap();
    assert_eq!(read_response(&mut tls).unwrap().status, 200);

    let request = upstream.received().remove(0);
    assert_eq!(header(&request, "authorization").as_deref(), Some("Bearer s3cr3t"), "{request}");
    node.wait_for_record(|record| {
        has_fields(record, &[("credential", "key"), ("verdict", "allow")]) && record["intercepted"] == true
    });
}

#[test]
fn intercepts_every_tunnel_type() {
    let node = Node::start_with(options());
    let upstream = Upstream::https(&node.addr(80, 5432), &issue_cert(&node.web_ca, "spiffe://web/dep", "dep.test"));
    let config = client_config(&fetch_trust_bundle(&node, POD_X).unwrap());
    let dependency = node.guest(POD_X).dial(2, boot_token(POD_X), "dep.test:5432");
    let mut socks = node.connect_proxy(POD_X);
    socks.send(b"\x05\x01\x00");
    socks.read_exact(&mut [0; 2]).unwrap();
    socks.send([b"\x05\x01\x00\x03\x08dep.test", &5432u16.to_be_bytes()[..]].concat());
    socks.read_exact(&mut [0; 10]).unwrap();

    for link in [dependency, socks, open_tunnel(&node, "dep.test", 5432)] {
        let mut tls = handshake(link, &config, "dep.test").unwrap();
        assert_eq!(send_request(&mut tls, "GET", "/v1/a", "dep.test:5432").status, 200);
        assert_eq!(send_request(&mut tls, "GET", "/other", "dep.test:5432").status, 403);
    }

    let mut plain = open_tunnel(&node, "dep.test", 5432);
    plain.send("GET /v1/plain HTTP/1.1\r\nHost: dep.test:5432\r\n\r\n");
    assert_eq!(read_response(&mut plain).unwrap().status, 200);

    let record = node.wait_for_record(|record| record["path"] == "/v1/plain");
    assert!(record["intercepted"].is_null(), "{record}");
    assert_eq!(upstream.received().len(), 4);
}

#[test]
fn intercepts_https_to_workload() {
    let node = Node::start_with(options());
    let config = client_config(&fetch_trust_bundle(&node, POD_X).unwrap());
    let name = "service-a.t.nova";
    let mut tls = handshake(open_tunnel(&node, name, HTTPS_PORT), &config, name).unwrap();
    assert_eq!(send_request(&mut tls, "GET", "/v1/orders/1", "service-a.t.nova:8443").status, 200);
    assert_eq!(send_request(&mut tls, "GET", "/v2", "service-a.t.nova:8443").status, 403);

    let requests = node.guest(POD_A).app.requests();
    assert_eq!(requests.len(), 1);

    let xfcc = header(&requests[0], "x-forwarded-client-cert").unwrap();
    assert!(xfcc.contains("URI=spiffe://dev.invalid/t/t/w/x"), "{xfcc}");

    // Java omits SNI for host names without a dot.
    let name = "service-a";
    let mut tls = handshake(open_tunnel(&node, name, HTTPS_PORT), &without_sni(&config), name).unwrap();
    assert_eq!(send_request(&mut tls, "GET", "/v1/orders/2", "service-a:8443").status, 200);
}

#[test]
fn disables_session_resumption() {
    let (node, _upstream) = start(options());
    let pem = fetch_trust_bundle(&node, POD_X).unwrap();
    for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
        let config = client_config_with_versions(&pem, &[version]);
        for _ in 0..2 {
            let mut tls = connect_tls(&node, &config, INTERCEPTED_HOST).unwrap();
            assert_eq!(send_request(&mut tls, "GET", "/v1/a", "look.test:9443").status, 200);
            let kind = tls.conn.handshake_kind();
            assert!(matches!(kind, Some(HandshakeKind::Full | HandshakeKind::FullWithHelloRetryRequest)), "{kind:?}");
            assert_eq!(tls.conn.tls13_tickets_received(), 0);
        }
    }
}

#[test]
fn regenerates_ca_for_new_generation() {
    // Without half-close, the CA is delivered over the framed link.
    let (node, _upstream) = start(NodeOptions { half_close: false, ..options() });
    let pem = fetch_trust_bundle(&node, POD_X).unwrap();
    let mut tls = connect_tls(&node, &client_config(&pem), INTERCEPTED_HOST).unwrap();
    assert_eq!(send_request(&mut tls, "GET", "/v1/a", "look.test:9443").status, 200);

    drop(tls);
    node.edit_endpoint("x", json!({"generation": 2}));
    wait_until("the next generation is active", || {
        node.endpoint("x").is_some_and(|row| row["generation"] == 2 && row["stage"] != "waiting")
    });
    let next_pem = fetch_trust_bundle(&node, POD_X).unwrap();
    assert!(!next_pem.is_empty() && next_pem != pem, "a restarted pod should get a new CA");
}

#[test]
fn offline_root_avoids_guest_restart() {
    let (node, _upstream) = start(with_offline_root());
    let chain = std::fs::read_to_string(node.dir.path().join("above.pem")).unwrap();
    let root = &chain[chain.rfind("-----BEGIN").unwrap()..];

    // Simulate a guest that got the root from a previous supervisor or from the other instance.
    let config = client_config(root);
    let mut tls = connect_tls(&node, &config, INTERCEPTED_HOST).unwrap();
    assert_eq!(send_request(&mut tls, "GET", "/v1/a", "look.test:9443").status, 200);
    assert_eq!(fetch_trust_bundle(&node, POD_X).unwrap().replace("\r\n", "\n"), root.replace("\r\n", "\n"));

    node.publish(&format!("{RULES}{ADDED_RULE}"));
    let tls = connect_tls(&node, &config, "later.test").unwrap();
    let presented = tls.conn.peer_certificates().unwrap();
    assert_eq!(presented.len(), 3, "expected leaf, pod CA and intermediate, without the root");
}

#[test]
fn authorizes_each_http2_stream() {
    let (node, upstream) = start(options());
    let config = client_config_with_alpn(&fetch_trust_bundle(&node, POD_X).unwrap(), "h2");
    let tls = connect_tls(&node, &config, INTERCEPTED_HOST).unwrap();
    assert_eq!(tls.conn.alpn_protocol(), Some(&b"h2"[..]));

    let mut client = nova_testkit::http::h2::H2Conn::client(tls);
    let cases = [
        (1, "GET", "/v1/a", "look.test:9443", 200),
        (3, "GET", "/admin", "look.test:9443", 403),
        (5, "GET", "/v1/b", "api.test:9443", 400),
        (7, "GET", "/v1/c", "look.test:9443", 200),
    ];

    for (stream, method, path, authority, status) in cases {
        let fields = [(":method", method), (":scheme", "https"), (":authority", authority), (":path", path)];
        client.headers(stream, &fields, true);
        assert_eq!(client.read_response(stream).status(), status, "{path}");
    }

    let requests = upstream.received();
    assert!(requests.len() == 2 && requests.iter().all(|request| request.contains("look.test:9443")), "{requests:#?}");
    node.wait_for_records(4, |record| record["intercepted"] == true && record["method"] == "GET");
}
