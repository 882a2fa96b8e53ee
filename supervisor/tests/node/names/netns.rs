//! Address tests that need their own network namespace.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hickory_resolver::proto::rr::RecordType;
use nova_testkit::namespaces::{enter_netns_with_loopback, ip};
use nova_testkit::{Node, NodeOptions, POD_A, RULES, TlsClient, assert_fields, has_fields, wait_until};
use serde_json::json;

use super::support::{assert_accepted, connect, get, is_egress_request, options, start_dns, start_echo};

#[test]
#[ignore = "needs user namespaces"]
fn denies_node_local_addresses() {
    if !enter_netns_with_loopback(&denies_node_local_addresses) {
        return;
    }

    // The kernel uses a subnet's primary address as the source when connecting to its other addresses.
    ip("addr add 10.77.0.1/24 dev lo");
    ip("addr add 10.77.0.2/24 dev lo");
    ip("route add local 10.78.0.0/24 dev lo");
    ip("-6 route add local fd00:64::/64 dev lo");

    let rules = format!(
        "{RULES}
  - {{id: to-range, tenant: t, from: {{workload: x}}, to: {{cidr: 10.0.0.0/8, port: 9000}}}}
  - {{id: to-six, tenant: t, from: {{workload: x}}, to: {{cidr: 'fd00:64::/64', port: 9000}}}}
  - {{id: to-name, tenant: t, from: {{workload: x}}, to: {{external: own.test, port: 9000, addresses: [10.0.0.0/8]}}}}
"
    );

    let hosts = vec![("own.test".to_owned(), "10.77.0.1".to_owned())];
    let options = NodeOptions { rules, hosts, ..NodeOptions::default() };
    let node = Node::start_with(options.edit_endpoint("x", json!({"additional_ips": ["fd00:64::11"]})));

    // Services on the node's addresses, and on one that is only routed locally, such as a workload of another instance.
    let services = ["10.77.0.1:9000", "10.77.0.2:9000", "10.78.0.9:9000"].map(TcpListener::bind);
    assert!(services[0].is_ok() && services[1].is_ok());

    for host in ["own.test", "10.77.0.1", "10.77.0.2", "10.78.0.9", "[fd00:64::9]"] {
        assert_eq!(connect(&node, &format!("{host}:9000")), 403, "{host}");
        let record = node.wait_for_record(|record| {
            is_egress_request(record) && has_fields(record, &[("dest_host", host.trim_matches(['[', ']']))])
        });
        assert_fields(&record, &[("reason", "address_forbidden"), ("detail", "own_address")]);
    }

    // A remote address passes the guard and then fails for lack of a route.
    assert_eq!(connect(&node, "10.99.0.1:9000"), 502);
    for service in services.into_iter().flatten() {
        service.set_nonblocking(true).unwrap();
        assert!(service.accept().is_err(), "a node-local service was reached");
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn checks_route_only_for_dial_candidates() {
    if !enter_netns_with_loopback(&checks_route_only_for_dial_candidates) {
        return;
    }

    ip("addr add 10.77.0.1/24 dev lo");
    let to_name = "{external: '*.own.test', port: 9000, addresses: [NET.0/24, 10.0.0.0/8]}";
    let rules = format!("{RULES}  - {{id: to-name, tenant: t, from: {{workload: x}}, to: {to_name}}}\n");

    // Only the first eight addresses are dialed, out of possibly thousands. Put the node's own address in position
    // eight, then nine.
    let own_address_after =
        |count: u8| (0..count).map(|n| format!("NET.{}, ", 80 + n)).collect::<String>() + "10.77.0.1";
    let hosts =
        vec![("eighth.own.test".to_owned(), own_address_after(7)), ("ninth.own.test".to_owned(), own_address_after(8))];
    let node = Node::start_with(NodeOptions { rules, hosts, ..NodeOptions::default() });
    let upstream = start_echo(&node.addr(80, 9000));
    assert_eq!(connect(&node, "eighth.own.test:9000"), 403);

    node.wait_for_record(|record| {
        is_egress_request(record) && has_fields(record, &[("detail", "own_address"), ("dest_addr", "10.77.0.1:9000")])
    });
    assert_eq!(connect(&node, "ninth.own.test:9000"), 200);
    assert_accepted(&upstream, 1);
}

#[test]
#[ignore = "needs user namespaces"]
fn ipv6_neighbour_is_private() {
    if !enter_netns_with_loopback(&ipv6_neighbour_is_private) {
        return;
    }

    ip("link add lan type veth peer name peer");
    ip("link set lan up");
    ip("link set peer up");
    ip("addr add 2a00:1::1/64 dev lan nodad");
    ip("route add 2a00:2::/64 via 2a00:1::fe");
    ip("route add 2000::/3 dev lan");

    let hosts = [
        ("lan.v6.test", "2a00:1::2"),
        ("listed.v6.test", "2a00:1::3"),
        ("routed.v6.test", "2a00:2::2"),
        ("vpn.v6.test", "2a00:3::2"),
    ];
    let to = "{external: '*.v6.test', port: 80, addresses: ['2a00:1::3/128']}";
    let node = dual_stack_node(&hosts, &format!("  - {{id: v6, tenant: t, from: {{workload: x}}, to: {to}}}\n"));

    assert_eq!(connect(&node, "lan.v6.test:80"), 403);
    node.expect_record(&[("reason", "address_forbidden"), ("detail", "private")]);

    // These are dialed, but no host responds.
    for (name, _) in &hosts[1..] {
        assert!(matches!(connect(&node, &format!("{name}:80")), 502 | 504), "{name}");
    }
}

/// Starts a node where x and service-a are dual-stack, with `fd00:64::/64` routed locally.
pub(crate) fn dual_stack_node(hosts: &[(&str, &str)], extra_rules: &str) -> Node {
    ip("-6 route add local fd00:64::/64 dev lo");

    // Addresses that the test binds must be assigned, not just routed.
    for n in [80, 99] {
        ip(&format!("-6 addr add fd00:64::{n}/128 dev lo nodad"));
    }

    let both_families = json!({"to": {"addresses": ["NET.0/24", "fd00:64::/64"]}});
    let options = options()
        .edit_endpoint("x", json!({"additional_ips": ["fd00:64::11"]}))
        .edit_endpoint("service-a", json!({"additional_ips": ["fd00:64::21"]}))
        .edit_rule("x-to-wildcard", both_families.clone())
        .edit_rule("b-to-wildcard", both_families);

    let rules = format!("{}{extra_rules}", options.rules);
    let sections = "[lab]\nallow_destinations = [\"127.0.0.0/8\", \"fd00:64::/64\"]\n".to_owned();
    let hosts = hosts.iter().map(|(name, address)| ((*name).to_owned(), (*address).to_owned())).collect();
    Node::start_with(NodeOptions { rules, sections, lab: false, hosts, ..options })
}

#[test]
#[ignore = "needs user namespaces"]
fn dual_stack_egress_prefers_ipv6() {
    if !enter_netns_with_loopback(&dual_stack_egress_prefers_ipv6) {
        return;
    }

    let node = dual_stack_node(&[], "");
    let upstream_ip = node.ip(80);
    let dns = start_dns(&node, move |query| match (query.name.as_str(), query.kind) {
        ("both.dns.test.", _) => query.addresses(60, &["fd00:64::80", &upstream_ip]),
        ("gone.dns.test.", _) => query.addresses(60, &["fd00:64::81", &upstream_ip]),
        ("nat64.dns.test.", _) => query.addresses(60, &["64:ff9b::808:808", &upstream_ip]),
        ("mute.dns.test.", RecordType::AAAA) => Vec::new(),
        ("v4-in-aaaa.dns.test.", RecordType::AAAA) => query.addresses(60, &[&format!("::ffff:{upstream_ip}")]),
        ("v4-in-aaaa.dns.test.", _) => query.addresses(60, &[]),
        ("mapped.dns.test.", _) => query.addresses(60, &["::ffff:169.254.169.254", &upstream_ip]),
        ("tunnel.dns.test.", _) => query.addresses(60, &["2001:0:4136:e378:8000:63bf:3fff:fdd2", &upstream_ip]),
        _ => query.addresses(60, &[&upstream_ip]),
    });

    let v4 = start_echo(&node.addr(80, 8080));
    let v6 = start_echo("[fd00:64::80]:8080");
    assert_eq!(connect(&node, "both.dns.test:8080"), 200);

    let mut kinds: Vec<_> = dns.queries().iter().map(|query| query.kind.to_string()).collect();
    kinds.sort();
    assert_eq!(kinds, ["A", "AAAA"], "expected one query per address family");
    assert_accepted(&v6, 1);
    assert_accepted(&v4, 0);
    assert_eq!(*v6.peers.lock().unwrap(), ["fd00:64::11"]);

    // An IPv6 address that refuses or is unroutable falls back to IPv4. An IPv4-mapped address is dialed as IPv4.
    for (index, name) in ["gone", "nat64", "only4", "v4-in-aaaa"].into_iter().enumerate() {
        assert_eq!(connect(&node, &format!("{name}.dns.test:8080")), 200, "{name}");
        assert_accepted(&v4, index + 1);
    }

    // A server that ignores AAAA queries is tolerated too.
    assert_eq!(connect(&node, "mute.dns.test:8080"), 200);
    assert!(v4.peers.lock().unwrap().iter().all(|peer| *peer == node.ip(11)));

    // A forbidden address of either family denies the name.
    for (name, detail) in [("mapped", "link_local"), ("tunnel", "tunnel")] {
        assert_eq!(connect(&node, &format!("{name}.dns.test:8080")), 403, "{name}");
        node.expect_record(&[("dest_host", &format!("{name}.dns.test")), ("detail", detail)]);
    }

    assert_accepted(&v6, 1);
    assert_accepted(&v4, 5);
}

#[test]
#[ignore = "needs user namespaces"]
fn requeries_family_that_timed_out() {
    if !enter_netns_with_loopback(&requeries_family_that_timed_out) {
        return;
    }

    let node = dual_stack_node(&[], "");
    let upstream_ip = node.ip(80);

    let answers_a = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&answers_a);
    let _dns = start_dns(&node, move |query| match query.kind {
        // Nothing listens on this address.
        RecordType::AAAA => query.addresses(300, &["fd00:64::81"]),
        _ if flag.load(Ordering::SeqCst) => query.addresses(300, &[&upstream_ip]),
        _ => Vec::new(),
    });

    let v4 = start_echo(&node.addr(80, 8080));
    assert_eq!(connect(&node, "a.dns.test:8080"), 502);

    answers_a.store(true, Ordering::SeqCst);
    wait_until("the IPv4 address is used", || connect(&node, "a.dns.test:8080") == 200);
    assert_accepted(&v4, 1);
}

#[test]
#[ignore = "needs user namespaces"]
fn dual_stack_ingress_on_both_families() {
    if !enter_netns_with_loopback(&dual_stack_ingress_on_both_families) {
        return;
    }

    let node = dual_stack_node(&[("service-a.t.nova", "fd00:64::21"), ("alias.dns.test", "fd00:64::21")], "");
    for address in [node.addr(21, 8443), "[fd00:64::21]:8443".to_owned()] {
        let from = if address.starts_with('[') { "fd00:64::99".to_owned() } else { node.ip(99) };
        let mut tls = TlsClient::connect(&from, &address, Some(&node.svid("x"))).unwrap();
        let response = tls.round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n");
        assert_eq!(response.status, 200, "{address}");
    }

    assert_eq!(get(&node, "http://service-a.t.nova:8443/v1/orders/2").status, 200);
    let request = node.guest(POD_A).app.requests().pop().unwrap().to_ascii_lowercase();
    assert!(request.contains("x-forwarded-for: fd00:64::11\r\n"), "{request}");

    // Any other name that resolves to the workload is denied.
    assert_eq!(connect(&node, "alias.dns.test:8080"), 403);
    node.expect_record(&[("detail", "own_listener"), ("dest_addr", "[fd00:64::21]:8080")]);
}
