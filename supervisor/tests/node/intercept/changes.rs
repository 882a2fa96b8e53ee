//! What an app asks over `https://` never leaves without TLS, whatever its rules say meanwhile, or say to begin with.

use std::io::{Read, Write};
use std::sync::Arc;

use nova_engine::data::{EgressTarget, NodeData, UpstreamTls};
use nova_testkit::h2::H2;
use nova_testkit::{self, Node, Plan, Upstream, X, is, rows};
use rustls::ClientConfig;
use serde_json::json;

use crate::intercept_support::{Inside, LOOK, PORT, RULES, ask, handshake, host, plan, roots, trust, tunnel};

const NAME: &str = "api.ex.test";
/// An app's own secret, which nobody on the way may read.
const SECRET: &str = "Authorization: Bearer of-the-app";

fn open(node: &Node, name: &str, alpn: &str) -> Inside {
    let mut config = ClientConfig::clone(&roots(&trust(node, X).expect("an answer")));
    config.alpn_protocols = vec![alpn.into()];
    handshake(tunnel(node, name, PORT), &Arc::new(config), name).expect("a handshake")
}

/// Whoever listens in the plain where the host was: what it reads of each connection.
fn eavesdropper(node: &Node) -> (Upstream, nova_testkit::Shared<Vec<u8>>) {
    let heard: nova_testkit::Shared<Vec<u8>> = Arc::default();
    let hears = Arc::clone(&heard);
    let upstream = Upstream::start(&format!("{}:{PORT}", node.ip(80)), move |mut stream| {
        let mut piece = [0; 4096];
        while let Ok(read @ 1..) = stream.read(&mut piece) {
            hears.lock().expect("no panic").extend_from_slice(&piece[..read]);
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });
    (upstream, heard)
}

#[test]
fn an_open_intercepted_connection_ends_when_its_pair_is_intercepted_no_more() {
    for now in [
        json!({"tls": "none", "to": {"ca": null}}),
        json!({"tls": "passthrough", "to": {"ca": null}, "http": null}),
        json!({"tls": "originate"}),
    ] {
        let node = Node::with(plan());
        let (upstream, heard) = eavesdropper(&node);
        let mut old = open(&node, LOOK, "http/1.1");
        let mut waiting = open(&node, LOOK, "h2");
        // The supervisor has read its first byte, and its preface.
        write!(old, "GET /v1/a HTTP/1.1\r\nHost: look.test:9443\r\n").expect("sent");
        waiting.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").expect("sent");
        let mut settings = [0; 9];
        waiting.read_exact(&mut settings).expect("HTTP/2");
        node.publish(&rows::edit_rule(RULES, "look", now.clone()));
        // Whether it still can: the app goes on with its request.
        let _ = write!(old, "{SECRET}\r\n\r\n");
        for connection in [&mut old, &mut waiting] {
            let mut rest = Vec::new();
            let _ = connection.read_to_end(&mut rest);
            assert!(!String::from_utf8_lossy(&rest).contains("200 OK"), "{now}");
        }
        node.audited(2, |line| is(line, &[("direction", "egress"), ("close", "policy_revoked")]));
        let heard = heard.lock().expect("no panic").clone();
        assert!(
            !String::from_utf8_lossy(&heard).contains("of-the-app"),
            "{now}: {:?}",
            String::from_utf8_lossy(&heard)
        );
        assert_eq!(upstream.accepted(), 0, "{now}: nobody is dialled for it");
    }
}

#[test]
fn a_connection_that_is_still_intercepted_stays_open_under_a_new_policy() {
    let node = Node::with(plan());
    let upstream = host(&node, LOOK);
    let mut inside = open(&node, LOOK, "http/1.1");
    assert_eq!(ask(&mut inside, "GET", "/v1/a", "look.test:9443").status, 200);
    node.publish(&rows::edit_rule(RULES, "look", json!({"id": "renamed"})));
    assert_eq!(ask(&mut inside, "GET", "/v1/b", "look.test:9443").status, 200);
    assert_eq!(upstream.seen().len(), 2);
}

/// What a bundle says in which one rule of a name intercepts and another one speaks no TLS. Compilers of before made such bundles.
fn contradict(data: &mut NodeData) {
    let rules = data.targets.get_mut("x").expect("rules of x");
    for target in rules.get_mut("one").expect("the rule") {
        let EgressTarget::External { tls, intercept, ca, .. } = target else { continue };
        (*tls, *intercept, *ca) = (UpstreamTls::None, false, None);
    }
}

#[test]
fn what_came_in_tls_is_refused_where_the_rule_that_grants_it_speaks_none() {
    let rule = |id: &str, host: &str, paths: &str| {
        format!(
            "  - {{id: {id}, tenant: t, from: {{workload: x}}, to: {{external: {host}, port: {PORT}, ca: web-ca, addresses: [NET.80/32]}}, http: {{methods: [GET, POST], paths: ['{paths}']}}, tls: intercept}}\n"
        )
    };
    let rules = format!("{RULES}{}{}", rule("wide", "'*.ex.test'", "/v1/**"), rule("one", NAME, "/v2/**"));
    let hosts = vec![(NAME.to_owned(), "NET.80".to_owned())];
    let node = Node::with(Plan { rules: rules.clone(), hosts, ..plan() });
    node.publish_changed(&rules, contradict);
    let (upstream, heard) = eavesdropper(&node);

    let mut inside = open(&node, NAME, "http/1.1");
    for method in ["GET", "POST"] {
        write!(inside, "{method} /v2/a HTTP/1.1\r\nHost: {NAME}:{PORT}\r\n{SECRET}\r\n\r\n").expect("sent");
        assert_eq!(nova_testkit::read_answer(&mut inside).expect("an answer").status, 403, "{method}");
    }
    let mut streams = H2::client(open(&node, NAME, "h2"));
    let authority = format!("{NAME}:{PORT}");
    let fields = [(":method", "GET"), (":scheme", "https"), (":authority", authority.as_str()), (":path", "/v2/b")];
    streams.headers(1, &fields, true);
    assert_eq!(streams.reply(1).status(), 403);
    node.audited(3, |line| is(line, &[("verdict", "deny"), ("reason", "tls_downgrade"), ("rule", "one")]));
    assert_eq!(upstream.accepted(), 0, "{:?}", heard.lock().expect("no panic"));

    // What came without TLS goes as its rule says.
    let mut plain = tunnel(&node, NAME, PORT);
    plain.send(format!("GET /v2/c HTTP/1.1\r\nHost: {NAME}:{PORT}\r\n\r\n"));
    assert_eq!(nova_testkit::read_answer(&mut plain).expect("an answer").status, 200);
}
