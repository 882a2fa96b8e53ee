//! Fixed dependencies that are derived from egress rules.

use nova_model::MAX_DEPENDENCIES;
use nova_proto::admin::supervisor::DependenciesView;
use nova_proto::hello::HelloKind;
use nova_testkit::namespaces::enter_netns_with_loopback;
use nova_testkit::{Node, NodeOptions, POD_X, Upstream, boot_token};
use serde_json::json;

/// Returns a rules file that lets `x` call each of `destinations`.
fn rules(destinations: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    let rule = |(index, to)| format!("- {{id: r{index}, tenant: t, from: {{workload: x}}, to: {to}}}");
    destinations.into_iter().enumerate().map(rule).collect::<Vec<_>>().join("\n")
}

fn derive(node: &Node) -> DependenciesView {
    // An instance that is down must not change the format.
    let output = node.cli(&["dependencies", "t/x", "--json", "--socket", "absent.sock"]);
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn derives_names_and_skips_the_rest() {
    let node = Node::start_with(NodeOptions::default().edit_endpoint("service-a", json!({"labels": {"app": "a"}})));
    let rules = rules([
        "{labels: {app: a}, port: https}",
        "{external: api.test, port: 443}, http: {methods: [GET], paths: [/a]}",
        "{external: api.test, port: 443}, http: {methods: [GET], paths: [/b]}",
        "{external: opaque.test, port: 443}",
        "{external: '*.example.com', port: 443}",
        "{cidr: 203.0.113.0/24, port: 22}",
        "{external: ntp.test, port: 123, protocol: udp}",
        "{external: capped.test, port: 443}",
    ]);
    let tenants =
        json!({"t": {"ceilings": [{"name": "c", "deny": [{"to": {"external": "capped.test"}, "ports": [443]}]}]}});
    node.publish_modified(&rules, |data| data.tenants = serde_json::from_value(tenants.clone()).unwrap());
    node.remove_endpoint("x");
    nova_testkit::wait_until("the endpoint is gone", || node.endpoint("x").is_none());

    let view = derive(&node);
    let listed: Vec<_> = view.dependencies.iter().map(|it| format!("{} {}", it.guest_ip, it.target())).collect();
    let expected = [
        "127.0.1.1 service-a:8443",
        "127.0.1.2 api.test:80",
        "127.0.1.2 api.test:443",
        "127.0.1.3 opaque.test:443",
        "127.0.1.4 service-a.t.nova:8443",
    ];
    assert_eq!(listed, expected);

    let skipped: Vec<_> = view.skipped.iter().map(|it| format!("{} {}", it.host, it.reason)).collect();
    assert_eq!(skipped, ["*.example.com wildcard", "203.0.113.0/24 address", "ntp.test udp", "capped.test denied"]);

    let table = String::from_utf8(node.cli(&["dependencies", "t/x"]).stdout).unwrap();
    assert!(table.contains("127.0.1.1  service-a") && table.contains("wildcard"), "{table}");
}

#[test]
fn full_list_drops_default_ports_first() {
    let node = Node::start();
    let to = |index| format!("{{external: h{index}.test, port: 443}}, http: {{methods: [GET], paths: [/]}}");
    node.publish(&rules((0..=MAX_DEPENDENCIES).map(to)));

    let view = derive(&node);
    assert_eq!(view.dependencies.len(), MAX_DEPENDENCIES);
    assert!(view.dependencies.iter().all(|dependency| dependency.port == 443));
    assert_eq!(view.skipped.iter().filter(|skipped| skipped.port == Some(443)).count(), 1);
}

#[test]
fn rejects_workload_outside_bundle() {
    let node = Node::start();
    for (workload, message) in [("other/x", "does not cover"), ("x", "TENANT/WORKLOAD")] {
        let output = node.cli(&["dependencies", workload, "--json"]);
        assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn derived_list_carries_calls() {
    if !enter_netns_with_loopback(&derived_list_carries_calls) {
        return;
    }

    let options = NodeOptions::default()
        .with_port("{name: web, port: 443, target_port: 18080, mode: mtls, protocol: http}")
        .edit_rule("x-to-a", json!({"to": {"port": "web"}}));
    let node = Node::start_with(options);
    let _upstream = Upstream::https(&node.addr(80, 443), &node.web_cert("up.test"));

    node.edit_endpoint("x", json!({"dependencies": derive(&node).dependencies, "limits": {"max_connections": 77}}));
    node.wait_for_endpoint("x", |row| row["max_connections"] == 77);

    for (target, host) in [
        ("service-a:443", "service-a:443"),
        ("service-a:80", "service-a"),
        ("service-a.t.nova:80", "service-a.t.nova"),
        ("up.test:80", "up.test"),
    ] {
        for (method, status) in [("GET", 200), ("DELETE", 403)] {
            let mut link = node.guest(POD_X).dial(HelloKind::Dependency as u8, boot_token(POD_X), target);
            let response = link.round_trip(format!("{method} /v1/orders/1 HTTP/1.1\r\nHost: {host}\r\n\r\n"));
            assert_eq!(response.status, status, "{method} {target}");
        }
    }
}
