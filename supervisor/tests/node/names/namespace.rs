//! What needs addresses of its own.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hickory_resolver::proto::rr::RecordType;
use nova_testkit::unshared::{inside_with_loopback, ip};
use nova_testkit::{A, Node, Plan, RULES, Tls, is, read_answer, until};
use serde_json::json;

use super::support::{came, connect, dns_of, echo, ended, get, plan};

#[test]
#[ignore = "userns: needs user namespaces"]
fn no_port_of_the_machine_itself_is_reached_by_any_rule_but_that_of_a_workload() {
    if !inside_with_loopback(&no_port_of_the_machine_itself_is_reached_by_any_rule_but_that_of_a_workload) {
        return;
    }
    // The kernel sends from the first address of a subnet to the others.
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
    let plan = Plan { rules, hosts, ..Plan::default() };
    let node = Node::with(plan.edit_endpoint("x", json!({"additional_ips": ["fd00:64::11"]})));
    // A service of the node, and an address that is only routed here: of a workload of another instance, say.
    let services = ["10.77.0.1:9000", "10.77.0.2:9000", "10.78.0.9:9000"].map(TcpListener::bind);
    assert!(services[0].is_ok() && services[1].is_ok());
    for host in ["own.test", "10.77.0.1", "10.77.0.2", "10.78.0.9", "[fd00:64::9]"] {
        assert_eq!(connect(&node, &format!("{host}:9000")), 403, "{host}");
        let line = node.audited_once(|line| ended(line) && is(line, &[("dest_host", host.trim_matches(['[', ']']))]));
        assert!(is(&line, &[("reason", "address_forbidden"), ("detail", "own_address")]), "{line}");
    }
    // An address that is elsewhere is tried, and there is no way to it.
    assert_eq!(connect(&node, "10.99.0.1:9000"), 502);
    for service in services.into_iter().flatten() {
        service.set_nonblocking(true).expect("set");
        assert!(service.accept().is_err(), "somebody came");
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn the_kernel_is_asked_only_about_the_addresses_of_a_name_that_are_dialled() {
    if !inside_with_loopback(&the_kernel_is_asked_only_about_the_addresses_of_a_name_that_are_dialled) {
        return;
    }
    ip("addr add 10.77.0.1/24 dev lo");
    let to_name = "{external: '*.own.test', port: 9000, addresses: [NET.0/24, 10.0.0.0/8]}";
    let rules = format!("{RULES}  - {{id: to-name, tenant: t, from: {{workload: x}}, to: {to_name}}}\n");
    // The machine's own address is the last of the eight that are tried, or behind them, where there may be thousands.
    let before = |count: u8| (0..count).map(|n| format!("NET.{}, ", 80 + n)).collect::<String>() + "10.77.0.1";
    let hosts = vec![("eighth.own.test".to_owned(), before(7)), ("ninth.own.test".to_owned(), before(8))];
    let node = Node::with(Plan { rules, hosts, ..Plan::default() });
    let upstream = echo(&format!("{}:9000", node.ip(80)));
    assert_eq!(connect(&node, "eighth.own.test:9000"), 403);
    node.audited_once(|line| ended(line) && is(line, &[("detail", "own_address"), ("dest_addr", "10.77.0.1:9000")]));
    assert_eq!(connect(&node, "ninth.own.test:9000"), 200);
    came(&upstream, 1);
}

/// x and service-a with an IPv6 address each, beside that of IPv4; `fd00:64::/64` is here.
pub(crate) fn dual(hosts: &[(&str, &str)], more: &str) -> Node {
    ip("-6 route add local fd00:64::/64 dev lo");
    // What the test itself binds must be an address, not only a route.
    for n in [80, 99] {
        ip(&format!("-6 addr add fd00:64::{n}/128 dev lo nodad"));
    }
    let both = json!({"to": {"addresses": ["NET.0/24", "fd00:64::/64"]}});
    let plan = plan()
        .edit_endpoint("x", json!({"additional_ips": ["fd00:64::11"]}))
        .edit_endpoint("service-a", json!({"additional_ips": ["fd00:64::21"]}))
        .edit_rule("x-to-wildcard", both.clone())
        .edit_rule("b-to-wildcard", both);
    let rules = format!("{}{more}", plan.rules);
    let sections = "[lab]\nallow_destinations = [\"127.0.0.0/8\", \"fd00:64::/64\"]\n".to_owned();
    let hosts = hosts.iter().map(|(name, address)| ((*name).to_owned(), (*address).to_owned())).collect();
    Node::with(Plan { rules, sections, lab: false, hosts, ..plan })
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_workload_with_both_families_dials_each_from_its_own_address_and_ipv6_first() {
    if !inside_with_loopback(&a_workload_with_both_families_dials_each_from_its_own_address_and_ipv6_first) {
        return;
    }
    let node = dual(&[], "");
    let home = node.ip(80);
    let dns = dns_of(&node, move |asked| match (asked.name.as_str(), asked.kind) {
        ("both.dns.test.", _) => asked.addresses(60, &["fd00:64::80", &home]),
        ("gone.dns.test.", _) => asked.addresses(60, &["fd00:64::81", &home]),
        ("nat64.dns.test.", _) => asked.addresses(60, &["64:ff9b::808:808", &home]),
        ("mute.dns.test.", RecordType::AAAA) => Vec::new(),
        ("meant.dns.test.", RecordType::AAAA) => asked.addresses(60, &[&format!("::ffff:{home}")]),
        ("meant.dns.test.", _) => asked.addresses(60, &[]),
        ("mapped.dns.test.", _) => asked.addresses(60, &["::ffff:169.254.169.254", &home]),
        ("tunnel.dns.test.", _) => asked.addresses(60, &["2001:0:4136:e378:8000:63bf:3fff:fdd2", &home]),
        _ => asked.addresses(60, &[&home]),
    });
    let v4 = echo(&format!("{}:8080", node.ip(80)));
    let v6 = echo("[fd00:64::80]:8080");
    assert_eq!(connect(&node, "both.dns.test:8080"), 200);
    let mut kinds: Vec<_> = dns.asked().iter().map(|asked| asked.kind.to_string()).collect();
    kinds.sort();
    assert_eq!(kinds, ["A", "AAAA"], "one question for each family");
    came(&v6, 1);
    came(&v4, 0);
    assert_eq!(*v6.peers.lock().expect("no panic"), ["fd00:64::11"]);
    // An IPv6 address that refuses, or to which there is no way, does not matter while the other family answers.
    // Nor does it that an IPv4 address comes as a mapped one.
    for (count, name) in ["gone", "nat64", "only4", "meant"].into_iter().enumerate() {
        assert_eq!(connect(&node, &format!("{name}.dns.test:8080")), 200, "{name}");
        came(&v4, count + 1);
    }
    // Nor does a server that has no answer for one family.
    assert_eq!(connect(&node, "mute.dns.test:8080"), 200);
    assert!(v4.peers.lock().expect("no panic").iter().all(|peer| *peer == node.ip(11)));
    // A forbidden address of either family refuses the name.
    for (name, why) in [("mapped", "link_local"), ("tunnel", "tunnel")] {
        assert_eq!(connect(&node, &format!("{name}.dns.test:8080")), 403, "{name}");
        node.audited_once(|line| is(line, &[("dest_host", &format!("{name}.dns.test")), ("detail", why)]));
    }
    came(&v6, 1);
    came(&v4, 5);
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_family_whose_answer_was_late_is_asked_for_again_soon() {
    if !inside_with_loopback(&a_family_whose_answer_was_late_is_asked_for_again_soon) {
        return;
    }
    let node = dual(&[], "");
    let (home, is_known) = (node.ip(80), Arc::new(AtomicBool::new(false)));
    let knows = Arc::clone(&is_known);
    let _dns = dns_of(&node, move |asked| match asked.kind {
        // Nobody is there.
        RecordType::AAAA => asked.addresses(300, &["fd00:64::81"]),
        _ if knows.load(Ordering::SeqCst) => asked.addresses(300, &[&home]),
        _ => Vec::new(),
    });
    let v4 = echo(&format!("{}:8080", node.ip(80)));
    assert_eq!(connect(&node, "a.dns.test:8080"), 502);
    is_known.store(true, Ordering::SeqCst);
    until("the other family is used", || connect(&node, "a.dns.test:8080") == 200);
    came(&v4, 1);
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_workload_with_both_families_is_called_at_either_and_by_its_name_only() {
    if !inside_with_loopback(&a_workload_with_both_families_is_called_at_either_and_by_its_name_only) {
        return;
    }
    let node = dual(&[("service-a.t.nova", "fd00:64::21"), ("alias.dns.test", "fd00:64::21")], "");
    for address in [format!("{}:8443", node.ip(21)), "[fd00:64::21]:8443".to_owned()] {
        let from = if address.starts_with('[') { "fd00:64::99".to_owned() } else { node.ip(99) };
        let mut tls = Tls::connect(&from, &address, Some(&node.svid("x"))).expect("connected");
        tls.send("GET /v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n");
        assert_eq!(read_answer(&mut tls).expect("an answer").status, 200, "{address}");
    }
    assert_eq!(get(&node, "http://service-a.t.nova:8443/v1/orders/2").status, 200);
    let seen = node.guest(A).app.seen().pop().expect("a request").to_ascii_lowercase();
    assert!(seen.contains("x-forwarded-for: fd00:64::11\r\n"), "{seen}");
    assert_eq!(connect(&node, "alias.dns.test:8080"), 403);
    node.audited_once(|line| is(line, &[("detail", "own_listener"), ("dest_addr", "[fd00:64::21]:8080")]));
}
