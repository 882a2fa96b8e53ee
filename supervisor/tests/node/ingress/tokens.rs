//! JWT bearer authentication on ports in `tls` mode, against the supervisor binary.

use std::fs;
use std::sync::{Arc, LazyLock};

use nova_testkit::http::h2::{H2Conn, request_headers};
use nova_testkit::tokens::{ISSUER, IssuerKey, now, sign};
use nova_testkit::{
    HttpResponse, Node, NodeOptions, POD_A, TlsClient, assert_fields, client_config, decision_input, read_request,
    wait_until,
};
use serde_json::{Value, json};

const EDGE_PORT: u16 = 9443;
const MIXED_PORT: u16 = 9444;
const OPEN_PORT: u16 = 9445;
const RULES: &str = "
  - {id: alice, tenant: t, from: {jwt: {issuer: 'https://issuer.test', subject: alice}}, to: {workload: service-a, port: edge}, http: {methods: [GET], paths: ['/v1/**']}}
  - {id: admins, tenant: t, from: {cidr: NET.96/28, jwt: {issuer: 'https://issuer.test', claims: {role: [admin, ops]}}}, to: {workload: service-a, port: edge}, http: {methods: [DELETE], paths: ['/v1/**']}}
  - {id: by-address, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: mixed}, http: {methods: [GET], paths: ['/v1/**']}}
  - {id: by-token, tenant: t, from: {jwt: {issuer: 'https://issuer.test', subject: alice}}, to: {workload: service-a, port: mixed}, http: {methods: [PUT], paths: ['/v1/**']}}
  - {id: sockets, tenant: t, from: {jwt: {issuer: 'https://issuer.test', subject: alice}}, to: {workload: service-a, port: edge}, http: {methods: [GET], paths: ['/ws/**']}, upgrade: [websocket]}
  - {id: open, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: open}, http: {methods: [GET], paths: ['/v1/**']}}
";
const TOKENS_CONFIG: &str = "[[tokens]]\nissuer = \"https://issuer.test\"\naudiences = [\"orders\"]\njwks = \"jwks.json\"\n\
    algorithms = [\"ES256\"]\nleeway = \"1s\"\n";

/// Signing key of the test issuer.
static ISSUER_KEY: LazyLock<IssuerKey> = LazyLock::new(|| IssuerKey::ec("k1"));

fn start() -> Node {
    let plan = NodeOptions::default()
        .with_port("{name: edge, port: 9443, target_port: 18080, mode: tls, protocol: http, strip_token: true}")
        .with_port("{name: mixed, port: 9444, target_port: 18080, mode: tls, protocol: http}")
        .with_port("{name: open, port: 9445, target_port: 18080, mode: tls, protocol: http}");
    Node::start_with(NodeOptions {
        log: "trace",
        rules: format!("{}{RULES}", plan.rules),
        sections: TOKENS_CONFIG.to_owned(),
        prepare: |dir, _| fs::write(dir.join("jwks.json"), jwks(&ISSUER_KEY)).unwrap(),
        ..plan
    })
}

fn jwks(key: &IssuerKey) -> String {
    json!({"keys": [key.jwk()]}).to_string()
}

fn token(edit_claims: impl FnOnce(&mut Value)) -> String {
    let mut claims = json!({"iss": ISSUER, "sub": "alice", "aud": "orders", "exp": now() + 60, "secret": "kept-out"});
    edit_claims(&mut claims);
    sign(&ISSUER_KEY.header(), &claims, &ISSUER_KEY)
}

fn request(method: &str, token: Option<&str>) -> String {
    let bearer = token.map(|token| format!("Authorization: Bearer {token}\r\n")).unwrap_or_default();
    format!("{method} /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n{bearer}\r\n")
}

fn send_request(node: &Node, port: u16, method: &str, token: Option<&str>) -> HttpResponse {
    node.connect_mtls(None, port).unwrap().round_trip(request(method, token))
}

/// Returns the audit record for the decision ID in `response`.
fn audit_record_for(node: &Node, response: &HttpResponse) -> Value {
    let id = response.decision_id();
    node.wait_for_record(|record| record["decision_id"] == id.as_str())
}

#[test]
fn returns_401_without_required_token() {
    let node = start();
    let response = send_request(&node, EDGE_PORT, "GET", None);
    assert_eq!(response.status, 401, "{response:?}");
    assert_eq!(response.header("www-authenticate").as_deref(), Some("Bearer realm=\"nova\""));
    assert!(!response.text().contains("issuer.test") && !response.text().contains("alice"), "{response:?}");

    let record = audit_record_for(&node, &response);
    assert_fields(&record, &[("kind", "request"), ("verdict", "deny"), ("reason", "token_missing")]);

    // Other authentication schemes count as a missing token.
    let basic = request("GET", None).replace("\r\n\r\n", "\r\nAuthorization: Basic YTpi\r\n\r\n");
    let response = node.connect_mtls(None, EDGE_PORT).unwrap().round_trip(basic);
    assert_eq!((response.status, audit_record_for(&node, &response)["reason"].as_str()), (401, Some("token_missing")));
    assert!(node.app_requests().is_empty());
}

#[test]
fn rejects_invalid_token_on_any_rule() {
    let node = start();
    let mallory = IssuerKey::ec("k1");
    let claims = json!({"iss": ISSUER, "sub": "alice", "aud": "orders", "exp": now() + 60});
    let cases = [
        ("token_signature", sign(&mallory.header(), &claims, &mallory)),
        ("token_expired", token(|claims| claims["exp"] = (now() - 10).into())),
        ("token_audience", token(|claims| claims["aud"] = "invoices".into())),
        ("token_issuer", token(|claims| claims["iss"] = "https://evil.test".into())),
        ("token_malformed", "not-a-token".to_owned()),
        ("token_oversized", "x".repeat(9000)),
    ];

    for port in [EDGE_PORT, MIXED_PORT] {
        for (detail, token) in &cases {
            let response = send_request(&node, port, "GET", Some(token));
            assert_eq!(response.status, 401, "{detail}: {response:?}");
            let challenge = response.header("www-authenticate");
            assert_eq!(challenge.as_deref(), Some("Bearer realm=\"nova\", error=\"invalid_token\""), "{detail}");
            assert!(!response.text().contains(detail), "the response must not reveal the detail: {response:?}");
            let record = audit_record_for(&node, &response);
            assert_fields(&record, &[("verdict", "deny"), ("reason", "token_invalid"), ("detail", detail)]);
        }
    }

    assert!(node.app_requests().is_empty());
    let status = send_request(&node, MIXED_PORT, "GET", None).status;
    assert_eq!(status, 200, "without a token, the CIDR rule allows the request");
}

#[test]
fn audits_token_subject_and_issuer() {
    let node = start();
    let token_for = |sub: Value| token(|claims| claims["sub"] = sub);
    let long = format!("token:{}...", "x".repeat(256));
    for (subject, status, peer) in [
        (json!("alice"), 200, "token:alice"),
        (json!("eve\n\u{202e}\""), 403, "token:eve\\u{a}\\u{202e}\""),
        (json!("x".repeat(2000)), 403, &long),
        (Value::Null, 403, "token:"),
    ] {
        let mut tls = node.connect_mtls(None, EDGE_PORT).unwrap();
        let response = tls.round_trip(request("GET", Some(&token_for(subject))));
        assert_eq!(response.status, status, "{peer}");

        let record = match status {
            200 => node.expect_record(&[("kind", "request"), ("rule", "alice")]),
            _ => audit_record_for(&node, &response),
        };
        assert_fields(&record, &[("peer", peer), ("peer_ca", ISSUER)]);
    }

    // An unverified subject is not recorded as the peer.
    let mallory = IssuerKey::ec("k1");
    let forged = sign(&mallory.header(), &json!({"iss": ISSUER, "sub": "alice", "aud": "orders"}), &mallory);
    let record = audit_record_for(&node, &send_request(&node, EDGE_PORT, "GET", Some(&forged)));
    assert!(record["peer"].is_null() && record["peer_ca"].is_null(), "{record}");
}

#[test]
fn rejects_duplicate_authorization_headers() {
    let node = start();
    let valid = token(|_| {});
    for (first, second) in [(valid.as_str(), "x"), ("x", valid.as_str()), (valid.as_str(), valid.as_str())] {
        let duplicated =
            request("GET", Some(first)).replace("\r\n\r\n", &format!("\r\nauthorization: Bearer {second}\r\n\r\n"));
        let response = node.connect_mtls(None, EDGE_PORT).unwrap().round_trip(duplicated);
        assert_eq!(response.status, 401, "{response:?}");
        let record = audit_record_for(&node, &response);
        assert_fields(&record, &[("reason", "token_invalid"), ("detail", "token_repeated")]);
    }

    assert!(node.app_requests().is_empty());
}

#[test]
fn records_claims_but_not_token() {
    let node = start();
    let valid = token(|_| {});
    assert_eq!(send_request(&node, EDGE_PORT, "GET", Some(&valid)).status, 200);

    let record = node.expect_record(&[("kind", "request"), ("verdict", "allow"), ("rule", "alice")]);
    assert_eq!(decision_input(&record)["jwt"], json!({"issuer": ISSUER, "subject": "alice"}), "{record}");

    // Other subjects and roles are denied.
    let bob = send_request(&node, EDGE_PORT, "GET", Some(&token(|claims| claims["sub"] = "bob".into())));
    assert_eq!(bob.status, 403, "{bob:?}");

    let guest = send_request(&node, EDGE_PORT, "DELETE", Some(&token(|claims| claims["role"] = "guest".into())));
    assert_eq!(guest.status, 403, "{guest:?}");

    let admin = token(|claims| (claims["role"], claims["sub"]) = (json!(["x", "ops"]), "carol".into()));
    assert_eq!(send_request(&node, EDGE_PORT, "DELETE", Some(&admin)).status, 200);

    let record = node.expect_record(&[("kind", "request"), ("rule", "admins")]);
    let expected = json!({"issuer": ISSUER, "subject": "carol", "claims": {"role": ["x", "ops"]}});
    assert_eq!(decision_input(&record)["jwt"], expected, "{record}");

    // Replay needs only the record, not the token or the issuer's keys.
    let replayed = node.admin(&json!({"op": "replay", "decision_id": record["decision_id"]})).unwrap();
    assert_eq!(replayed["then"]["verdict"], "allow", "{replayed}");
    assert_eq!(replayed["then"]["rule"], "admins", "{replayed}");

    // Tokens reach neither the logs nor the app.
    let log = fs::read_to_string(node.dir.path().join("audit.jsonl")).unwrap();
    for secret in [valid.as_str(), admin.as_str(), "kept-out"] {
        assert!(!log.contains(secret) && !node.log().contains(secret));
    }

    let received = node.app_requests();
    assert_eq!(received.len(), 2, "{received:?}");
    assert!(received.iter().all(|request| !request.to_ascii_lowercase().contains("authorization")), "{received:?}");
}

#[test]
fn requires_both_cidr_and_token() {
    let node = start();
    let admin = token(|claims| claims["role"] = "admin".into());
    let address = node.addr(21, EDGE_PORT);
    let mut tls = TlsClient::connect(&node.ip(50), &address, None).unwrap();
    assert_eq!(tls.round_trip(request("DELETE", Some(&admin))).status, 403);
    assert_eq!(tls.round_trip(request("GET", Some(&admin))).status, 200, "alice's rule has no CIDR condition");
    assert_eq!(send_request(&node, EDGE_PORT, "DELETE", Some(&admin)).status, 200);
}

#[test]
fn forwards_token_on_port_without_jwt_rules() {
    let node = start();
    assert_eq!(send_request(&node, OPEN_PORT, "GET", Some("of.the.app")).status, 200);
    assert!(node.app_requests()[0].contains("authorization: Bearer of.the.app"));
    let record = node.expect_record(&[("kind", "request"), ("rule", "open")]);
    assert!(decision_input(&record)["jwt"].is_null(), "{record}");
}

#[test]
fn token_expiry_affects_only_new_requests() {
    let node = start();
    let release = node.guest(POD_A).serve_split_response();
    let [mut tls, mut other] = [(); 2].map(|()| node.connect_mtls(None, EDGE_PORT).unwrap());

    // Long enough to be accepted on a busy machine.
    let short_lived = token(|claims| claims["exp"] = (now() + 6).into());
    tls.send(request("GET", Some(&short_lived)));
    wait_until("the app receives the request", || node.app_requests().len() == 1);

    // Poll on a second connection so that the first one's response stays in flight.
    wait_until("the token expires", || other.round_trip(request("DELETE", Some(&short_lived))).status == 401);
    release.send(()).unwrap();
    assert_eq!(tls.read_response().unwrap().text(), "first-last");

    let response = tls.round_trip(request("GET", Some(&short_lived)));
    assert_eq!(response.status, 401, "the decision must not be served from the cache");
    assert_fields(&audit_record_for(&node, &response), &[("reason", "token_invalid"), ("detail", "token_expired")]);
    assert_eq!(node.app_requests().len(), 1);
}

#[test]
fn new_rule_sees_claim_of_cached_token() {
    let node = start();
    let mut tls = node.connect_mtls(None, EDGE_PORT).unwrap();
    let delete = request("DELETE", Some(&token(|claims| claims["team"] = "ops".into())));
    assert_eq!(tls.round_trip(&delete).status, 403);

    let rules = format!("{}{RULES}", nova_testkit::RULES);
    node.publish(&rules.replace("role: [admin, ops]", "team: [ops]"));
    assert_eq!(tls.round_trip(&delete).status, 200);

    node.publish(&rules);
    assert_eq!(tls.round_trip(&delete).status, 403);
}

#[test]
fn reloads_jwks_and_ignores_invalid_file() {
    let node = start();
    let mut tls = node.connect_mtls(None, EDGE_PORT).unwrap();
    let valid = token(|_| {});
    assert_eq!(tls.round_trip(request("GET", Some(&valid))).status, 200);

    node.write_file("jwks.json", b"{\"keys\": [");
    node.wait_for_warning("jwks.json");
    assert_eq!(tls.round_trip(request("GET", Some(&valid))).status, 200);

    node.write_file("jwks.json", jwks(&IssuerKey::ec("k2")).as_bytes());

    // Withdrawing the key also invalidates a token that was just accepted on this connection.
    wait_until("the key is withdrawn", || tls.round_trip(request("GET", Some(&valid))).status == 401);
    wait_until("the warning is cleared", || !node.warnings().contains("jwks.json"));
}

#[test]
fn authenticates_each_h2_stream() {
    let node = start();
    let mut config = rustls::ClientConfig::clone(&client_config(None));
    config.alpn_protocols = vec![b"h2".to_vec()];
    let tcp = node.connect_tcp(EDGE_PORT).unwrap();
    let tls = TlsClient::handshake(tcp, Arc::new(config), "service-a.t.nova").unwrap();
    let mut h2 = H2Conn::client(tls);
    let bearer = |token: &str| format!("Bearer {token}");
    let valid = bearer(&token(|_| {}));
    let bob = bearer(&token(|claims| claims["sub"] = "bob".into()));

    let mut send_stream = |stream: u32, extra_headers: &[(&str, &str)]| {
        let mut fields = request_headers("GET", "/v1/orders/42");
        fields.extend(extra_headers);
        h2.headers(stream, &fields, true);
        h2.read_response(stream)
    };
    assert_eq!(send_stream(1, &[]).status(), 401);
    assert_eq!(send_stream(3, &[("authorization", &valid)]).status(), 200);
    assert_eq!(send_stream(5, &[("authorization", &bob)]).status(), 403);

    let duplicated = send_stream(7, &[("authorization", &valid), ("authorization", &valid)]);
    assert_eq!(duplicated.status(), 401);
    assert_eq!(duplicated.get("www-authenticate"), Some("Bearer realm=\"nova\", error=\"invalid_token\""));

    let grpc = send_stream(9, &[("content-type", "application/grpc"), ("authorization", "Bearer x")]);
    assert_eq!((grpc.status(), grpc.get("grpc-status")), (200, Some("16")));
    assert_eq!(send_stream(11, &[("authorization", &valid)]).status(), 200);
    assert_eq!(node.app_requests().len(), 2);
}

#[test]
fn closes_websocket_on_token_expiry() {
    let node = start();
    node.guest(POD_A).serve(|mut link, app| {
        if let Ok(head) = read_request(&mut link) {
            app.record(&head);
            link.send("HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n");
            let _ = link.read_remaining();
        }
    });

    let [mut anonymous, mut tls] = [(); 2].map(|()| node.connect_mtls(None, EDGE_PORT).unwrap());

    // Long enough to be accepted on a busy machine.
    let short_lived = token(|claims| claims["exp"] = (now() + 6).into());
    let upgrade = "\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    let handshake = |token| request("GET", token).replace("/v1/orders/42", "/ws/room").replace("\r\n\r\n", upgrade);
    assert_eq!(anonymous.round_trip(handshake(None)).status, 401);
    assert_eq!(tls.round_trip(handshake(Some(&short_lived))).status, 101);
    assert!(tls.is_closed());

    let close = node.expect_record(&[("kind", "close"), ("direction", "ingress")]);
    assert_fields(&close, &[("close", "token_invalid"), ("detail", "token_expired"), ("rule", "sockets")]);
    assert!(!node.app_requests().join("").to_ascii_lowercase().contains("authorization"));
}
