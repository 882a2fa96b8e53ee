//! Credentials are injected only at the location that the rule specifies, and only into requests sent to its host over
//! verified TLS.

mod aws;
mod certificates;
mod filter;
mod http2;
mod secrecy;
pub(crate) mod support;
mod tokens;
mod vault;
mod wider_rules;

use std::io::{Read, Write};
use std::time::Duration;

use nova_testkit::{
    GuestStream, Node, NodeOptions, POD_X, TIMEOUT, Upstream, assert_all_fields, assert_fields, boot_token, has_fields,
    header, issue_cert, read_head, read_request, read_response, wait_for, wait_until, yaml_patch,
};
use serde_json::json;

use self::support::{
    BASIC, BEARER, CREDENTIALS, HEADER, PLACEHOLDER_SECRET, address, get, is_egress_request, normalize_denial, plan,
    post, rules, scripted_upstream, upstream, write_secret,
};

#[test]
fn injects_every_credential_form() {
    let node = Node::start_with(plan());
    let upstreams = CREDENTIALS.map(|(name, ..)| (name, upstream(&node, name)));
    let app_headers = "Authorization: Bearer own\r\nX-Api-Key: own\r\n";
    for (name, upstream) in &upstreams {
        let fields = if *name == "filled" { "Authorization: Token nova_credential_filled\r\n" } else { app_headers };
        let response = node.send_egress(get(&format!("{name}.test"), "/v1/x?a=b&key=own", fields));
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
        let record =
            node.expect_record(&[("direction", "egress"), ("kind", "request"), ("dest_host", &format!("{name}.test"))]);
        assert_fields(&record, &[("verdict", "allow"), ("credential", name), ("path", "/v1/x")]);
    }

    assert!(BASIC.starts_with("robot:"));
}

#[test]
fn injects_on_every_egress_method() {
    let node = Node::start_with(plan());
    let upstream = upstream(&node, "bearer");
    let request = "GET /v1/x HTTP/1.1\r\nHost: bearer.test:9443\r\nAuthorization: Bearer own\r\n\r\n";
    let tunnel = node.open_tunnel(POD_X, "bearer.test:9443");
    let mut socks = node.connect_proxy(POD_X);
    socks.send([5, 1, 0]);
    socks.read_exact(&mut [0; 2]).unwrap();
    let name = b"bearer.test";
    socks.send([&[5, 1, 0, 3, u8::try_from(name.len()).unwrap()][..], name, &9443_u16.to_be_bytes()].concat());
    socks.read_exact(&mut [0; 10]).unwrap();

    let dependency = node.guest(POD_X).dial(2, boot_token(POD_X), "bearer.test:9443");
    for mut link in [tunnel, socks, dependency] {
        assert_eq!(link.round_trip(request).status, 200);
    }

    assert_eq!(node.send_egress(get("bearer.test", "/v1/x", "")).status, 200);
    let forwarded = upstream.received();
    assert_eq!(forwarded.len(), 4);

    for forwarded in forwarded {
        assert_eq!(header(&forwarded, "authorization").as_deref(), Some(&*format!("Bearer {BEARER}")), "{forwarded}");
    }
}

#[test]
fn rejects_placeholder_amplification() {
    let prepare_long_secret = |dir: &std::path::Path, ca: &nova_identity::DevCa| {
        (plan().prepare)(dir, ca);
        write_secret(dir, "filled", &"s".repeat(4096));
    };

    let node = Node::start_with(NodeOptions { prepare: prepare_long_secret, ..plan() });
    let upstream = upstream(&node, "filled");

    let peak_rss_kib = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid)).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        peak.trim().trim_end_matches(" kB").parse::<u64>().unwrap()
    };

    let before = peak_rss_kib();
    let json = "Content-Type: application/json\r\n";
    let request = post("filled.test", json, &"nova_credential_filled ".repeat(45_000));
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| assert_eq!(node.send_egress(&request).status, 413));
        }
    });

    let field = format!("Authorization: {}\r\n", "nova_credential_filled ".repeat(1000));
    assert_eq!(node.send_egress(get("filled.test", "/v1/x", &field)).status, 403);

    let query = format!("/v1/x?{}", "key=nova_credential_filled&".repeat(1000));
    assert_eq!(node.send_egress(get("filled.test", &query, "")).status, 403);

    for (count, detail) in [(8, "credential_body_size"), (2, "credential_head_size")] {
        let records = node.expect_records(count, &[("direction", "egress"), ("kind", "request"), ("detail", detail)]);
        assert_all_fields(&records, &[("verdict", "deny")]);
    }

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

    // The response does not reveal which credentials exist, or where they apply.
    let mut responses = Vec::new();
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
        let response = node.send_egress(&request);
        assert_eq!(response.status, 403, "{host}{target}: {response:?}");
        let url = request.split(' ').nth(1).and_then(|url| url.split('?').next()).unwrap();
        responses.push(normalize_denial(&response, &format!("GET {url}")));
    }
    responses.dedup();
    assert!(responses.len() == 1 && responses[0].contains("placeholder"), "{responses:#?}");

    let records =
        node.expect_records(9, &[("direction", "egress"), ("kind", "request"), ("reason", "credential_not_granted")]);
    assert_all_fields(&records, &[("verdict", "deny"), ("detail", "placeholder")]);
    assert_eq!(records[0]["credential"], "filled");
    assert!(upstreams.iter().all(|upstream| upstream.accepted() == 0), "no upstream should be dialed");

    // The same host on another port is a different destination.
    let other_port = get("filled.test", "/v1/x", placeholder).replace(":9443", ":9444");
    assert_eq!(node.send_egress(&other_port).status, 403);
    node.expect_record(&[("dest_host", "filled.test"), ("reason", "no_grant")]);
}

#[test]
fn denies_credential_not_listed_by_pod() {
    let others: Vec<_> = CREDENTIALS.iter().map(|(name, ..)| *name).filter(|name| *name != "bearer").collect();
    let node = Node::start_with(plan().edit_endpoint("x", json!({"credentials": others})));
    let upstream = upstream(&node, "bearer");
    let request = get("bearer.test", "/v1/x", "");
    let response = node.send_egress(&request);
    let no_grant = node.send_egress(get("unknown.test", "/v1/x", ""));
    let denial = normalize_denial(&response, "GET http://bearer.test:9443/v1/x");
    let no_grant_denial = normalize_denial(&no_grant, "GET http://unknown.test:9443/v1/x");
    assert_eq!((response.status, &denial), (403, &no_grant_denial));

    let record = node.expect_record(&[("reason", "credential_not_granted"), ("kind", "request")]);
    assert_fields(&record, &[("detail", "credential_pod"), ("credential", "bearer"), ("rule", "to-bearer")]);
    assert_eq!(upstream.accepted(), 0);

    let replayed = node.admin(&json!({"op": "replay", "decision_id": response.decision_id()})).unwrap();
    assert_fields(&replayed["now"], &[("verdict", "deny"), ("reason", "credential_not_granted")]);
    assert!(replayed["now"]["hint"].as_str().is_some_and(|hint| hint.contains("no pod of the workload")), "{replayed}");

    // Once the node agent lists the credential, requests succeed even on an existing connection.
    let mut link = node.connect_proxy(POD_X);
    assert_eq!(link.round_trip(&request).status, 403);

    node.edit_endpoint("x", json!({"credentials": CREDENTIALS.map(|(name, ..)| name)}));
    wait_until("the credential is granted", || link.round_trip(&request).status == 200);
    let request = json!({"op": "explain_pair", "pair": "x -> bearer.test:9443 GET /v1/x"});
    let explained = node.admin(&request).unwrap();
    assert_fields(&explained[0]["explanation"], &[("verdict", "allow"), ("credential", "bearer")]);
}

#[test]
fn reloads_rotated_secret_file() {
    let node = Node::start_with(plan());
    let upstream = upstream(&node, "bearer");
    let injected_value = || {
        let response = node.send_egress(get("bearer.test", "/v1/x", ""));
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
    node.wait_for_warning("credential bearer: keeping the previous value");
    assert_eq!(injected_value().1, "Bearer rotated-value");

    std::fs::remove_file(node.dir.path().join("secrets/bearer")).unwrap();
    wait_until("the removed secret is no longer used", || injected_value().0 == 403);
    let unavailable = || node.audit_records().into_iter().rfind(|record| record["reason"] == "credential_unavailable");
    let record = wait_for("the denial is recorded", unavailable);
    assert_fields(&record, &[("detail", "credential_missing"), ("credential", "bearer")]);

    let forwarded = upstream.received();
    assert!(forwarded.iter().all(|forwarded| !forwarded.contains("Evil")), "{forwarded:?}");
}

#[test]
fn sends_nothing_to_untrusted_upstream() {
    let node = Node::start_with(plan());
    let untrusted_ca = nova_identity::DevCa::generate().unwrap();
    let certificate = issue_cert(&untrusted_ca, "spiffe://web/bearer", "bearer.test");
    let impostor = Upstream::https(&address(&node, "bearer"), &certificate);
    assert_eq!(node.send_egress(get("bearer.test", "/v1/x", "")).status, 502);
    node.expect_record(&[("reason", "upstream_identity"), ("credential", "bearer")]);
    assert!(impostor.received().is_empty());
}

#[test]
fn forwards_redirects_without_following() {
    let node = Node::start_with(plan());
    let locations = ["http://bearer.test:8080/", "https://evil.test/", "//evil.test", "/v1/next"];
    let next = std::sync::Mutex::new(locations.into_iter());
    let _upstream = scripted_upstream(&node, "bearer", move |mut stream| {
        while read_request(&mut stream).is_ok() {
            let Some(location) = next.lock().unwrap().next() else { return };
            let response = format!("HTTP/1.1 302 Found\r\nLocation: {location}\r\nContent-Length: 0\r\n\r\n");
            let _ = stream.write_all(response.as_bytes());
        }
    });

    let plain = Upstream::http(&node.addr(81, 8080));
    for location in locations {
        let response = node.send_egress(get("bearer.test", "/v1/x", ""));
        assert_eq!((response.status, response.header("location").as_deref()), (302, Some(location)), "{response:?}");
    }

    // A client that follows the redirect is authorized again.
    assert_eq!(node.send_egress(get("bearer.test", "/", "").replace(":9443", ":8080")).status, 403);
    assert_eq!(node.send_egress(get("evil.test", "/", "")).status, 403);
    assert_eq!(plain.accepted(), 0);

    for method in ["TRACE", "TRACK"] {
        let request = get("bearer.test", "/v1/x", "").replace("GET", method);
        assert_eq!(node.send_egress(&request).status, 400, "{method} would echo the credential");
    }

    node.expect_records(2, &[("reason", "unsupported"), ("dest_host", "bearer.test")]);
}

#[test]
fn fills_only_declared_bodies() {
    let node = Node::start_with(plan().with_limits("x", json!({"max_buffered_body_bytes": 4096})));
    let upstream = upstream(&node, "filled");
    let json = "Content-Type: application/json\r\n";
    let response = node.send_egress(post("filled.test", json, r#"{"k": "nova_credential_filled"}"#));
    assert_eq!(response.status, 200, "{response:?}");
    let expected = r#"{"k": "filled-\"value\"-2b6d90"}"#;
    let forwarded = upstream.received().remove(0);
    assert!(forwarded.ends_with(&format!("\r\n\r\n{expected}")), "{forwarded}");
    assert_eq!(header(&forwarded, "content-length"), Some(expected.len().to_string()));
    let record = node.expect_record(&[("direction", "egress"), ("kind", "request"), ("verdict", "allow")]);
    assert_eq!(record["bytes_in"], 31, "bytes_in should not reveal the secret's length: {record}");
    // A chunked body with a chunk boundary inside the placeholder.
    let mut link = node.connect_proxy(POD_X);
    let head = format!(
        "POST http://filled.test:9443/v1/x HTTP/1.1\r\nHost: filled.test:9443\r\n{json}Transfer-Encoding: chunked\r\n\r\n"
    );
    assert_eq!(link.round_trip(format!("{head}d\r\n\"nova_credent\r\nb\r\nial_filled\"\r\n0\r\n\r\n")).status, 200);
    assert!(upstream.received()[1].ends_with(r#""filled-\"value\"-2b6d90""#), "{:?}", upstream.received());

    let long = "x".repeat(4097);
    let text = "Content-Type: text/plain\r\n";
    for (fields, body, status, detail) in [
        (json, long.as_str(), 413, "credential_body_size"),
        (&format!("{json}Content-Encoding: gzip\r\n"), "x", 403, "credential_body_encoding"),
    ] {
        assert_eq!(node.send_egress(post("filled.test", fields, body)).status, status, "{detail}");
        node.expect_record(&[("direction", "egress"), ("kind", "request"), ("verdict", "deny"), ("detail", detail)]);
    }
    assert_eq!(upstream.received().len(), 2, "{:?}", upstream.received());
    for (fields, body) in
        [(json, r#"{"k": "nova_credential_bearer"}"#), (text, "a nova_credential_filled"), (text, &long)]
    {
        assert_eq!(node.send_egress(post("filled.test", fields, body)).status, 200);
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
        let _upstream = scripted_upstream(&node, name, move |mut stream| {
            let authorization = header(&read_request(&mut stream).unwrap(), "authorization");
            let frame = if authorization.is_some_and(|value| value.starts_with(&expected)) { "good" } else { "none" };
            let response = format!("HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n{frame}");
            let _ = stream.write_all(response.as_bytes()).and_then(|()| stream.read(&mut [0]));
        });

        let mut link = node.connect_proxy(POD_X);
        let mut frame = [0; 4];
        assert_eq!(link.round_trip(get(&host, "/v1/x", handshake).replace("http://", scheme)).status, 101);

        link.read_exact(&mut frame).unwrap();
        assert_eq!(&frame, b"good", "{name}");
    }

    let denied = node.send_egress(get("header.test", "/v1/x", handshake));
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
    let node = Node::start_with(plan().with_limits("x", json!({"body_timeout_ms": 8000})));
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
        let (responded, waiting): (Vec<_>, _) = links.drain(..).partition(|link| poll_response(&mut link.duplicate()));
        links = waiting;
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
    let _upstream = scripted_upstream(&node, "bearer", move |mut stream| {
        let _ = read_request(&mut stream);
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\npiece\r\n");
        let _ = stream.read(&mut [0]);
    });

    let mut link = node.connect_proxy(POD_X);
    link.send(get("bearer.test", "/v1/x", ""));
    assert!(read_head(&mut link).unwrap().contains(" 200 "));

    node.publish(&yaml_patch::edit_rule(&rules(""), "to-bearer", json!({"credential": null})));
    link.wait_closed();
    node.expect_record(&[("credential", "bearer"), ("close", "policy_revoked")]);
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
        let response = node.send_egress(get(&format!("{name}.test"), "/v1/x", &app_headers));
        assert_eq!(response.status, 403, "{name}: {response:?}");
    }

    assert!(hosts.iter().all(|host| host.accepted() == 0));

    // Placeholders are also denied under a WebSocket rule without a credential.
    for field in ["Authorization: Bearer nova_credential_filled", "Sec-WebSocket-Protocol: nova_credential_bearer"] {
        let response = node.send_egress(get("echo.test", "/chat", &format!("{handshake}{field}\r\n")));
        assert_eq!(response.status, 403, "{field}: {response:?}");
    }

    let response = node.send_egress(get("echo.test", "/chat?key=nova_credential_filled", handshake));
    assert_eq!(response.status, 403, "{response:?}");

    node.wait_for_records(3, |record| {
        is_egress_request(record) && has_fields(record, &[("rule", "sockets"), ("detail", "placeholder")])
    });
    assert_eq!(echo.accepted(), 0);

    // The app's own credentials pass through unchanged.
    let response = node.send_egress(get("echo.test", "/chat", &format!("{handshake}Authorization: Bearer own\r\n")));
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
        let request = post(&format!("{name}.test"), "Content-Type: application/json\r\n", prompt);
        assert_eq!(node.send_egress(request).status, 200);
        assert!(upstream.received()[0].ends_with(prompt), "{name}");
    }
}
