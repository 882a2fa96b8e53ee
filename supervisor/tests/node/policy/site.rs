//! Site modules on a running node.

use std::io::Read;

use nova_testkit::{Node, POD_X, RULES, Upstream};

use crate::intercept::support as intercept;

fn publish(node: &Node, rules: &str) {
    let module = format!("package nova.site\n{rules}\n");
    node.publish_modified(RULES, |data| data.set_site_modules([("s.rego".to_owned(), module.clone())].into()));
}

#[test]
fn site_message_stays_on_the_node() {
    let node = Node::start();
    publish(&node, r#"deny contains "internal note" if endswith(input.path, "/admin")"#);
    assert_eq!(node.connect_https().round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").status, 200);

    for response in [
        node.connect_https().round_trip("GET /v1/orders/admin HTTP/1.1\r\nHost: a\r\n\r\n"),
        node.connect_proxy(POD_X).round_trip("GET http://plain.test:8080/admin HTTP/1.1\r\nHost: a\r\n\r\n"),
    ] {
        assert_eq!(response.status, 403);
        let received = format!("{}{}", response.head, response.text());
        assert!(!received.contains("internal note") && !received.contains("s.rego"), "{received}");

        let id = response.decision_id();
        node.expect_record(&[
            ("decision_id", &id),
            ("reason", "site_denied"),
            ("site_message", "s.rego: internal note"),
        ]);

        let replayed = String::from_utf8(node.cli(&["replay", &id]).stdout).unwrap();
        assert!(replayed.contains("now: deny (site_denied)") && replayed.contains("internal note"), "{replayed}");
    }
}

#[test]
fn site_module_closes_open_stream() {
    let node = Node::start();
    let _upstream = Upstream::start(&node.addr(80, 5432), |mut stream| drop(stream.read(&mut [0; 16])));
    let mut tunnel = node.open_tunnel(POD_X, "tcp.test:5432");

    publish(&node, r#"deny contains "no databases" if input.dest_port == 5432"#);
    tunnel.wait_closed();
    node.expect_record(&[("kind", "close"), ("close", "policy_revoked")]);
}

#[test]
fn opaque_denial_keeps_interception() {
    let (node, _upstream) = intercept::start(intercept::options());
    let config = intercept::client_config(&intercept::fetch_trust_bundle(&node, POD_X).unwrap());

    let module = "package nova.site\ndeny contains \"no opaque bytes\" if input.phase == \"opaque\"\n";
    let any_host = "  - {id: any, tenant: t, from: {workload: x}, to: {external: '*', port: 9443}}\n";

    for (other_rule, is_audited) in [(any_host, false), ("", true)] {
        node.publish_modified(&format!("{}{other_rule}", intercept::RULES), |data| {
            data.set_site_modules([("s.rego".to_owned(), module.to_owned())].into());
            data.tenants.entry("t".to_owned()).or_default().audit = is_audited;
        });

        let mut tls = intercept::connect_tls(&node, &config, intercept::INTERCEPTED_HOST).unwrap();
        assert_eq!(intercept::send_request(&mut tls, "GET", "/v1/x", intercept::INTERCEPTED_HOST).status, 200);

        let denied = node.send_egress("CONNECT opaque.test:9443 HTTP/1.1\r\nHost: opaque.test\r\n\r\n");
        assert_eq!(denied.status, 403);
    }
}
