//! Credentials are injected only at the location that the rule specifies, and only into requests sent to its host over
//! verified TLS.

use std::io::{Read, Write};
use std::sync::Arc;
use std::time::Duration;

use nova_testkit::{
    GuestStream, Node, NodeOptions, POD_X, TIMEOUT, Upstream, boot_token, has_fields, header, read_head, read_request,
    read_response, server_config, wait_until, yaml_patch,
};
use rustls::{ServerConnection, StreamOwned};
use serde_json::json;

use crate::credentials_support::{
    BASIC, BEARER, CREDENTIALS, HEADER, PLACEHOLDER_SECRET, address, get, is_egress_request, normalize_denial, plan,
    plan_without, post, round_trip, rules, send_request, upstream, write_secret,
};

#[test]
fn injects_every_credential_form() {
    let node = Node::start_with(plan());
    let upstreams = CREDENTIALS.map(|(name, ..)| (name, upstream(&node, name)));
    let app_headers = "Authorization: Bearer own\r\nX-Api-Key: own\r\n";
    for (name, upstream) in &upstreams {
        let fields = if *name == "filled" { "Authorization: Token nova_credential_filled\r\n" } else { app_headers };
        let response = send_request(&node, &get(&format!("{name}.test"), "/v1/x?a=b&key=own", fields));
        assert_eq!(response.status, 200, "{name}: {response:?}");
        let forwarded = upstream.received().remove(0);
        let field = |field: &str| header(&forwarded, field).unwrap_or_default();
        let key = if *name == "header" { HEADER } else { "own" };
        match *name {
            "bearer" => assert_eq!(field("authorization"), format!("Bearer {BEARER}"), "{forwarded}"),
            "header" => assert_eq!((field("authorization").as_str(), field("x-api-key").as_str()), ("Bearer own", key)),
            "basic" => assert_eq!(field("authorization"), "Basic cm9ib3Q6YmFzaWMtdmFsdWUtODhlMWFh", "{forwarded}"),
            "query" => {
                assert!(forwarded.starts_with("GET /v1/x?a=b&key=query-value-c0ffee%26%3D HTTP/1.1\r\n"), "{forwarded}")
            }
            "aws" | "db" => {
                assert!(field("authorization").starts_with("AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/"), "{forwarded}")
            }
            _ => assert_eq!(field("authorization"), format!("Token {PLACEHOLDER_SECRET}"), "{forwarded}"),
        }
        assert_eq!(forwarded.to_ascii_lowercase().matches("authorization:").count(), 1, "{forwarded}");
        let record = node.wait_for_record(|record| {
            is_egress_request(record) && has_fields(record, &[("dest_host", &format!("{name}.test"))])
        });
        assert!(has_fields(&record, &[("verdict", "allow"), ("credential", name), ("path", "/v1/x")]), "{record}");
    }
    assert!(BASIC.starts_with("robot:"));
}

#[test]
fn injects_on_every_egress_method() {
    let node = Node::start_with(plan());
    let upstream = upstream(&node, "bearer");
    let request = "GET /v1/x HTTP/1.1\r\nHost: bearer.test:9443\r\nAuthorization: Bearer own\r\n\r\n";
    let mut tunnel = node.connect_proxy(POD_X);
    tunnel.send("CONNECT bearer.test:9443 HTTP/1.1\r\nHost: bearer.test:9443\r\n\r\n");
    assert!(read_head(&mut tunnel).unwrap().starts_with("HTTP/1.1 200"));
    let mut socks = node.connect_proxy(POD_X);
    socks.send([5, 1, 0]);
    socks.read_exact(&mut [0; 2]).unwrap();
    let name = b"bearer.test";
    socks.send([&[5, 1, 0, 3, u8::try_from(name.len()).unwrap()][..], name, &9443_u16.to_be_bytes()].concat());
    socks.read_exact(&mut [0; 10]).unwrap();
    let dependency = node.guest(POD_X).dial(2, boot_token(POD_X), "bearer.test:9443");
    for mut link in [tunnel, socks, dependency] {
        assert_eq!(round_trip(&mut link, request).status, 200);
    }
    assert_eq!(send_request(&node, &get("bearer.test", "/v1/x", "")).status, 200);
    let forwarded = upstream.received();
    assert_eq!(forwarded.len(), 4);
    for forwarded in forwarded {
        assert_eq!(header(&forwarded, "authorization").as_deref(), Some(&*format!("Bearer {BEARER}")), "{forwarded}");
    }
}

#[test]
fn rejects_placeholder_amplification() {
    let prepare_long_secret = |dir: &std::path::Path, ca: &nova_supervisor::identity::DevCa| {
        (plan().prepare)(dir, ca);
        write_secret(dir, "filled", &"s".repeat(4096));
    };
    let node = Arc::new(Node::start_with(NodeOptions { prepare: prepare_long_secret, ..plan() }));
    let upstream = upstream(&node, "filled");
    let peak_rss_kib = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid)).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        peak.trim().trim_end_matches(" kB").parse::<u64>().unwrap()
    };
    let before = peak_rss_kib();
    let json = "Content-Type: application/json\r\n";
    let threads: Vec<_> = (0..8)
        .map(|_| {
            let node = Arc::clone(&node);
            let request = post("filled.test", json, &"nova_credential_filled ".repeat(45_000));
            std::thread::spawn(move || send_request(&node, &request).status)
        })
        .collect();
    assert!(threads.into_iter().all(|thread| thread.join().unwrap() == 413));
    let field = format!("Authorization: {}\r\n", "nova_credential_filled ".repeat(1000));
    assert_eq!(send_request(&node, &get("filled.test", "/v1/x", &field)).status, 403);
    let query = format!("/v1/x?{}", "key=nova_credential_filled&".repeat(1000));
    assert_eq!(send_request(&node, &get("filled.test", &query, "")).status, 403);
    let has_detail = |detail: &'static str| {
        move |record: &serde_json::Value| is_egress_request(record) && record["detail"] == detail
    };
    let records = [
        node.wait_for_records(8, has_detail("credential_body_size")),
        node.wait_for_records(2, has_detail("credential_head_size")),
    ]
    .concat();
    assert!(records.iter().all(|record| has_fields(record, &[("verdict", "deny")])), "{records:#?}");
    assert_eq!(upstream.accepted(), 0, "the upstream should not be dialed");
    let after = peak_rss_kib();
    // Allows for eight unexpanded bodies, each held twice while being read. Expanded, they would take 1.5 GiB.
    assert!(after < before + 64 * 1024, "peak RSS grew from {before} KiB to {after} KiB");
}

#[test]
fn denies_misplaced_placeholder_opaquely() {
    let node = Node::start_with(plan());
    let upstreams = ["echo", "audit", "bearer", "filled"].map(|name| upstream(&node, name));
    let placeholder = "Authorization: Bearer nova_credential_filled\r\n";
    let denied = send_request(&node, &get("unknown.test", "/v1/x", ""));
    let expected = normalize_denial(&denied, "GET http://unknown.test:9443/v1/x");
    for (host, target, fields) in [
        // Other destinations: without a credential, with a different one, in audit mode, and a workload.
        ("echo.test", "/v1/x", placeholder),
        ("bearer.test", "/v1/x", "X-Api-Key: nova_credential_filled\r\n"),
        ("audit.test", "/v1/x", placeholder),
        ("service-a.t.nova", "/v1/x", placeholder),
        // The right host, but the wrong location in the request.
        ("filled.test", "/v1/botnova_credential_filled", ""),
        ("filled.test", "/v1/x?token=nova_credential_filled", ""),
        ("filled.test", "/v1/x", "X-Api-Key: nova_credential_filled\r\n"),
        // Placeholders for credentials that do not exist.
        ("echo.test", "/v1/x?a=nova%5Fcredential_", ""),
        ("filled.test", "/v1/x", "Authorization: Basic dTpub3ZhX2NyZWRlbnRpYWxfb3RoZXI=\r\n"),
    ] {
        let request = get(host, target, fields).replace("service-a.t.nova:9443", "service-a.t.nova:8443");
        let response = send_request(&node, &request);
        assert_eq!(response.status, 403, "{host}{target}: {response:?}");
        let url = request.split(' ').nth(1).and_then(|url| url.split('?').next()).unwrap();
        assert_eq!(normalize_denial(&response, &format!("GET {url}")), expected, "{host}{target}");
    }
    let records = node.wait_for_records(9, |record| {
        is_egress_request(record) && has_fields(record, &[("reason", "credential_not_granted")])
    });
    assert!(
        records.iter().all(|record| has_fields(record, &[("verdict", "deny"), ("detail", "placeholder")])),
        "{records:#?}"
    );
    assert_eq!(records[0]["credential"], "filled");
    assert!(upstreams.iter().all(|upstream| upstream.accepted() == 0), "no upstream should be dialed");
    // The same host on another port is a different destination.
    let other_port = get("filled.test", "/v1/x", placeholder).replace(":9443", ":9444");
    assert_eq!(send_request(&node, &other_port).status, 403);
    node.wait_for_record(|record| has_fields(record, &[("dest_host", "filled.test"), ("reason", "no_grant")]));
}

#[test]
fn denies_credential_not_listed_by_pod() {
    let node = Node::start_with(plan_without("bearer"));
    let upstream = upstream(&node, "bearer");
    let request = get("bearer.test", "/v1/x", "");
    let response = send_request(&node, &request);
    let no_grant = send_request(&node, &get("unknown.test", "/v1/x", ""));
    let (denial, no_grant_denial) = (
        normalize_denial(&response, "GET http://bearer.test:9443/v1/x"),
        normalize_denial(&no_grant, "GET http://unknown.test:9443/v1/x"),
    );
    assert_eq!((response.status, &denial), (403, &no_grant_denial));
    let record =
        node.wait_for_record(|record| has_fields(record, &[("reason", "credential_not_granted"), ("kind", "request")]));
    assert!(
        has_fields(&record, &[("detail", "credential_pod"), ("credential", "bearer"), ("rule", "to-bearer")]),
        "{record}"
    );
    assert_eq!(upstream.accepted(), 0);
    let replayed = node.admin(&json!({"op": "replay", "decision_id": response.decision_id()})).unwrap();
    assert!(has_fields(&replayed["now"], &[("verdict", "deny"), ("reason", "credential_not_granted")]), "{replayed}");
    assert!(replayed["now"]["hint"].as_str().is_some_and(|hint| hint.contains("no pod of the workload")), "{replayed}");
    // Once the node agent lists the credential, requests succeed even on an existing connection.
    let mut link = node.connect_proxy(POD_X);
    assert_eq!(crate::credentials_support::round_trip(&mut link, &request).status, 403);
    node.edit_endpoint("x", json!({"credentials": CREDENTIALS.map(|(name, ..)| name)}));
    wait_until("the credential is granted", || {
        crate::credentials_support::round_trip(&mut link, &request).status == 200
    });
    let request = json!({"op": "explain_pair", "pair": "x -> bearer.test:9443 GET /v1/x"});
    let explained = node.admin(&request).unwrap();
    assert!(has_fields(&explained[0]["explanation"], &[("verdict", "allow"), ("credential", "bearer")]), "{explained}");
}

#[test]
fn reloads_rotated_secret_file() {
    let node = Node::start_with(plan());
    let upstream = upstream(&node, "bearer");
    let injected_value = || {
        let response = send_request(&node, &get("bearer.test", "/v1/x", ""));
        let sent = upstream.received().pop().and_then(|forwarded| header(&forwarded, "authorization"));
        (response.status, sent.unwrap_or_default())
    };
    assert_eq!(injected_value(), (200, format!("Bearer {BEARER}")));
    write_secret(node.dir.path(), "bearer", "rotated-value");
    // Continuous polling keeps the old upstream connection available for reuse.
    wait_until("the rotated secret is injected", || injected_value().1 == "Bearer rotated-value");
    assert!(upstream.accepted() >= 2, "the rotated secret should use a new connection");
    // An invalid value raises a warning and leaves the previous value in use.
    write_secret(node.dir.path(), "bearer", "two\r\nX-Evil: 1");
    wait_until("the invalid value is reported", || {
        node.warnings().contains("credential bearer: keeping the previous value")
    });
    assert_eq!(injected_value().1, "Bearer rotated-value");
    std::fs::remove_file(node.dir.path().join("secrets/bearer")).unwrap();
    wait_until("the removed secret is no longer used", || injected_value().0 == 403);
    let unavailable = || node.audit_records().into_iter().rfind(|record| record["reason"] == "credential_unavailable");
    wait_until("the denial is recorded", || unavailable().is_some());
    let record = unavailable().unwrap();
    assert!(has_fields(&record, &[("detail", "credential_missing"), ("credential", "bearer")]), "{record}");
    let forwarded = upstream.received();
    assert!(forwarded.iter().all(|forwarded| !forwarded.contains("Evil")), "{forwarded:?}");
}

#[test]
fn sends_nothing_to_untrusted_upstream() {
    let node = Node::start_with(plan());
    let untrusted_ca = nova_supervisor::identity::DevCa::generate().unwrap();
    let certificate = nova_testkit::issue_cert(&untrusted_ca, "spiffe://web/bearer", "bearer.test");
    let impostor = Upstream::https(&address(&node, "bearer"), &certificate);
    assert_eq!(send_request(&node, &get("bearer.test", "/v1/x", "")).status, 502);
    node.wait_for_record(|record| has_fields(record, &[("reason", "upstream_identity"), ("credential", "bearer")]));
    assert!(impostor.received().is_empty());
}

#[test]
fn forwards_redirects_without_following() {
    let node = Node::start_with(plan());
    let tls_config = server_config(&nova_testkit::issue_cert(&node.web_ca, "spiffe://web/bearer", "bearer.test"));
    let locations = ["http://bearer.test:8080/", "https://evil.test/", "//evil.test", "/v1/next"];
    let next = std::sync::Mutex::new(locations.into_iter());
    let _upstream = Upstream::start(&address(&node, "bearer"), move |stream| {
        let Ok(server) = ServerConnection::new(Arc::clone(&tls_config)) else { return };
        let mut stream = StreamOwned::new(server, stream);
        while read_request(&mut stream).is_ok() {
            let Some(location) = next.lock().unwrap().next() else { return };
            let response = format!("HTTP/1.1 302 Found\r\nLocation: {location}\r\nContent-Length: 0\r\n\r\n");
            let _ = stream.write_all(response.as_bytes());
        }
    });
    let plain = Upstream::http(&format!("{}:8080", node.ip(81)));
    for location in locations {
        let response = send_request(&node, &get("bearer.test", "/v1/x", ""));
        assert_eq!((response.status, response.header("location").as_deref()), (302, Some(location)), "{response:?}");
    }
    // A client that follows the redirect is authorized again.
    assert_eq!(send_request(&node, &get("bearer.test", "/", "").replace(":9443", ":8080")).status, 403);
    assert_eq!(send_request(&node, &get("evil.test", "/", "")).status, 403);
    assert_eq!(plain.accepted(), 0);
    for method in ["TRACE", "TRACK"] {
        let request = get("bearer.test", "/v1/x", "").replace("GET", method);
        assert_eq!(send_request(&node, &request).status, 400, "{method} would echo the credential");
    }
    node.wait_for_records(2, |record| has_fields(record, &[("reason", "unsupported"), ("dest_host", "bearer.test")]));
}

#[test]
fn fills_only_declared_bodies() {
    let node = Node::start_with(plan().edit_endpoint("x", json!({"limits": {"max_buffered_body_bytes": 4096}})));
    let upstream = upstream(&node, "filled");
    let json = "Content-Type: application/json\r\n";
    let response = send_request(&node, &post("filled.test", json, r#"{"k": "nova_credential_filled"}"#));
    assert_eq!(response.status, 200, "{response:?}");
    let expected = r#"{"k": "filled-\"value\"-2b6d90"}"#;
    let forwarded = upstream.received().remove(0);
    assert!(forwarded.ends_with(&format!("\r\n\r\n{expected}")), "{forwarded}");
    assert_eq!(header(&forwarded, "content-length"), Some(expected.len().to_string()));
    let record =
        node.wait_for_record(|record| is_egress_request(record) && has_fields(record, &[("verdict", "allow")]));
    assert_eq!(record["bytes_in"], 31, "bytes_in should not reveal the secret's length: {record}");
    // A chunked body with a chunk boundary inside the placeholder.
    let mut link = node.connect_proxy(POD_X);
    let head = format!(
        "POST http://filled.test:9443/v1/x HTTP/1.1\r\nHost: filled.test:9443\r\n{json}Transfer-Encoding: chunked\r\n\r\n"
    );
    link.send(format!("{head}d\r\n\"nova_credent\r\nb\r\nial_filled\"\r\n0\r\n\r\n"));
    assert_eq!(read_response(&mut link).unwrap().status, 200);
    assert!(upstream.received()[1].ends_with(r#""filled-\"value\"-2b6d90""#), "{:?}", upstream.received());

    let (long, text) = ("x".repeat(4097), "Content-Type: text/plain\r\n");
    for (fields, body, status, detail) in [
        (json, long.as_str(), 413, "credential_body_size"),
        (&format!("{json}Content-Encoding: gzip\r\n"), "x", 403, "credential_body_encoding"),
    ] {
        assert_eq!(send_request(&node, &post("filled.test", fields, body)).status, status, "{detail}");
        node.wait_for_record(|record| {
            is_egress_request(record) && has_fields(record, &[("verdict", "deny"), ("detail", detail)])
        });
    }
    assert_eq!(upstream.received().len(), 2, "{:?}", upstream.received());
    for (fields, body) in
        [(json, r#"{"k": "nova_credential_bearer"}"#), (text, "a nova_credential_filled"), (text, &long)]
    {
        assert_eq!(send_request(&node, &post("filled.test", fields, body)).status, 200);
        assert!(upstream.received().pop().unwrap().ends_with(&format!("\r\n\r\n{body}")));
    }
}

#[test]
fn injects_into_websocket_handshake_only_if_granted() {
    let upgrade = json!({"upgrade": ["websocket"]});
    let node = Node::start_with(plan().edit_rule("to-bearer", upgrade.clone()).edit_rule("to-db", upgrade));
    let handshake = "Connection: Upgrade\r\nUpgrade: websocket\r\nAuthorization: dummy\r\n";
    for (name, scheme, expected) in
        [("bearer", "http://", format!("Bearer {BEARER}")), ("db", "wss://", "AWS4-HMAC-SHA256 ".to_owned())]
    {
        let host = format!("{name}.test");
        let config = server_config(&nova_testkit::issue_cert(&node.web_ca, "spiffe://web/host", &host));
        let _upstream = Upstream::start(&address(&node, name), move |stream| {
            let mut stream = StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), stream);
            let authorization = header(&read_request(&mut stream).unwrap(), "authorization");
            let frame = if authorization.is_some_and(|value| value.starts_with(&expected)) { "good" } else { "none" };
            let response = format!("HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n{frame}");
            let _ = stream.write_all(response.as_bytes()).and_then(|()| stream.read(&mut [0]));
        });
        let (mut link, mut frame) = (node.connect_proxy(POD_X), [0; 4]);
        assert_eq!(round_trip(&mut link, &get(&host, "/v1/x", handshake).replace("http://", scheme)).status, 101);
        link.read_exact(&mut frame).unwrap();
        assert_eq!(&frame, b"good", "{name}");
    }
    let denied = send_request(&node, &get("header.test", "/v1/x", handshake));
    assert!(denied.status == 403 && denied.text().contains("upgrade: [websocket]"), "{denied:?}");
}

/// Returns whether a response has started, consuming its first byte. Otherwise sends the next body chunk.
fn poll_response(link: &mut GuestStream) -> bool {
    link.stream.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
    let mut first = [0];
    let has_response = link.stream.read(&mut first).is_ok();
    link.stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    if !has_response {
        link.send("1\r\nx\r\n");
    }
    has_response
}

#[test]
fn buffer_wait_obeys_body_timeout() {
    // Long enough that the requests holding a buffer slot survive a stall of the test.
    let node = Node::start_with(plan().edit_endpoint("x", json!({"limits": {"body_timeout_ms": 8000}})));
    let upstream = upstream(&node, "filled");
    // Two more requests than there are buffer slots. All keep sending slowly, so no slot is released.
    let mut links: Vec<GuestStream> = (0..18)
        .map(|_| {
            let mut link = node.connect_proxy(POD_X);
            link.send(
                "POST http://filled.test:9443/v1/x HTTP/1.1\r\nHost: filled.test:9443\r\nContent-Type: application/json\r\n\
                 Transfer-Encoding: chunked\r\n\r\n1\r\n\"\r\n",
            );
            link
        })
        .collect();
    let mut timed_out = Vec::new();
    wait_until("two requests time out", || {
        std::thread::sleep(Duration::from_millis(50));
        let (responded, waiting) =
            std::mem::take(&mut links).into_iter().partition(|link| poll_response(&mut link.duplicate()));
        links = waiting;
        let responded: Vec<GuestStream> = responded;
        timed_out.extend(responded);
        timed_out.len() >= 2
    });
    assert_eq!(timed_out.len(), 2);
    for link in &mut timed_out {
        // `poll_response` consumed the first byte.
        assert!(read_head(link).unwrap().starts_with("TTP/1.1 408"));
    }
    node.wait_for_records(2, |record| {
        is_egress_request(record) && has_fields(record, &[("verdict", "deny"), ("reason", "body_timeout")])
    });
    for link in &mut links {
        link.send("1\r\n\"\r\n0\r\n\r\n");
    }
    for link in &mut links {
        assert_eq!(read_response(link).unwrap().status, 200);
    }
    assert_eq!(upstream.received().len(), 16);
}

#[test]
fn revocation_aborts_in_flight_request() {
    let node = Node::start_with(plan());
    let tls_config = server_config(&nova_testkit::issue_cert(&node.web_ca, "spiffe://web/bearer", "bearer.test"));
    let _upstream = Upstream::start(&address(&node, "bearer"), move |stream| {
        let Ok(server) = ServerConnection::new(Arc::clone(&tls_config)) else { return };
        let mut stream = StreamOwned::new(server, stream);
        let _ = read_request(&mut stream);
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\npiece\r\n");
        let _ = stream.read(&mut [0]);
    });
    let mut link = node.connect_proxy(POD_X);
    link.send(get("bearer.test", "/v1/x", ""));
    assert!(read_head(&mut link).unwrap().contains(" 200 "));
    node.publish(&yaml_patch::edit_rule(&rules(""), "to-bearer", json!({"credential": null})));
    link.wait_closed();
    node.wait_for_record(|record| has_fields(record, &[("credential", "bearer"), ("close", "policy_revoked")]));
}

#[test]
fn denies_placeholders_in_websocket_upgrade() {
    let websocket_rule = "- {id: sockets, tenant: t, from: {workload: x}, to: {external: echo.test, port: 9443, ca: web-ca, addresses: [NET.0/24]}, http: {methods: [GET], paths: [/chat]}, upgrade: [websocket]}\n";
    let node = Node::start_with(NodeOptions { rules: rules(websocket_rule), ..plan() });
    let hosts = ["bearer", "header", "filled"].map(|name| upstream(&node, name));
    let echo = upstream(&node, "echo");
    let handshake = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    // A rule with a credential but without `upgrade` grants no handshake.
    for name in ["bearer", "header", "filled"] {
        let app_headers = format!("{handshake}Authorization: Token nova_credential_filled\r\n");
        let response = send_request(&node, &get(&format!("{name}.test"), "/v1/x", &app_headers));
        assert_eq!(response.status, 403, "{name}: {response:?}");
    }
    assert!(hosts.iter().all(|host| host.accepted() == 0));
    // Placeholders are also denied under a WebSocket rule without a credential.
    for field in ["Authorization: Bearer nova_credential_filled", "Sec-WebSocket-Protocol: nova_credential_bearer"] {
        let response = send_request(&node, &get("echo.test", "/chat", &format!("{handshake}{field}\r\n")));
        assert_eq!(response.status, 403, "{field}: {response:?}");
    }
    let response = send_request(&node, &get("echo.test", "/chat?key=nova_credential_filled", handshake));
    assert_eq!(response.status, 403, "{response:?}");
    node.wait_for_records(3, |record| {
        is_egress_request(record) && has_fields(record, &[("rule", "sockets"), ("detail", "placeholder")])
    });
    assert_eq!(echo.accepted(), 0);
    // The app's own credentials pass through unchanged.
    let response =
        send_request(&node, &get("echo.test", "/chat", &format!("{handshake}Authorization: Bearer own\r\n")));
    assert_eq!((response.status, echo.received().len()), (200, 1), "{response:?}");
    assert_eq!(header(&echo.received()[0], "authorization").as_deref(), Some("Bearer own"));
    assert_eq!(header(&echo.received()[0], "upgrade").as_deref(), Some("websocket"));
}

#[test]
fn reauthorizes_after_buffering_body() {
    let node = Node::start_with(plan());
    let upstream = upstream(&node, "db");
    let mut link = node.connect_proxy(POD_X);
    link.send(post("db.test", "Expect: 100-continue\r\n", "").replace("Length: 0", "Length: 5"));
    let head = read_head(&mut link).unwrap();
    assert!(head.starts_with("HTTP/1.1 100"), "{head}");
    let get_only = json!({"http": {"methods": ["GET"], "paths": null}});
    node.publish(&yaml_patch::edit_rule(&rules(""), "to-db", get_only));
    link.send("hello");
    assert_eq!(read_response(&mut link).unwrap().status, 403);
    node.wait_for_record(|record| {
        is_egress_request(record) && has_fields(record, &[("verdict", "deny"), ("reason", "policy_revoked")])
    });
    assert_eq!(upstream.accepted(), 0);
}

#[test]
fn bodies_may_quote_placeholders() {
    let node = Node::start_with(plan());
    let prompt = r#"{"prompt": "KEY=nova_credential_filled nova_credential_bearer nova_credential_undeclared"}"#;
    for name in ["echo", "bearer", "aws"] {
        let upstream = upstream(&node, name);
        assert_eq!(
            send_request(&node, &post(&format!("{name}.test"), "Content-Type: application/json\r\n", prompt)).status,
            200
        );
        assert!(upstream.received()[0].ends_with(prompt), "{name}");
    }
}
