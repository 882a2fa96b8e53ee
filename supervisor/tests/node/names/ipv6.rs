//! IPv6 literals and IPv6-only names, over CONNECT, absolute-form HTTP and SOCKS5.

use nova_testkit::namespaces::enter_netns_with_loopback;
use nova_testkit::{Node, NodeOptions, POD_B, RULES, Upstream, assert_all_fields, assert_fields, has_fields};

use super::netns::dual_stack_node;
use super::support::{
    assert_accepted, connect, connect_as, get, is_egress_request, options, socks_connect, socks_request, start_dns,
};

/// CIDR rules. A rule for an embedding range such as NAT64's fails to compile if it covers a forbidden address.
const CIDR_RULES: &str = "
  - {id: six, tenant: t, from: {workload: x}, to: {cidr: 'fd00:64::/64', port: 8080}}
  - {id: four, tenant: t, from: {workload: x}, to: {cidr: 'NET.80/32', port: 8080}}
";
/// IPv6 addresses that embed a forbidden address, each with its audit detail.
const EMBEDDED_FORBIDDEN: [(&str, &str); 9] = [
    ("::ffff:a9fe:a9fe", "link_local"),
    ("::a9fe:a9fe", "link_local"),
    ("64:ff9b::a9fe:a9fe", "link_local"),
    ("64:ff9b::6464:64c8", "metadata"),
    ("64:ff9b:1::808:808", "tunnel"),
    ("2002:a9fe:a9fe::1", "link_local"),
    ("2002:e000:1::1", "multicast"),
    ("2001:0:4136:e378:8000:63bf:3fff:fdd2", "tunnel"),
    ("2606:2800::5efe:a9fe:a9fe", "tunnel"),
];

/// Sends a SOCKS5 CONNECT with an IPv6 address and returns the reply code.
fn socks_connect_v6(node: &Node, address: &str) -> Option<u8> {
    let octets = address.parse::<std::net::Ipv6Addr>().unwrap().octets();
    socks_request(node, &[&[5, 1, 0, 4][..], &octets, &8080_u16.to_be_bytes()].concat())
}

#[test]
#[ignore = "needs user namespaces"]
fn denies_embedded_forbidden_addresses() {
    if !enter_netns_with_loopback(&denies_embedded_forbidden_addresses) {
        return;
    }

    let node = dual_stack_node(&[], "");
    let _dns = start_dns(&node, |query| {
        let number = query.name.trim_start_matches('n').split('.').next();
        let index: usize = number.and_then(|number| number.parse().ok()).unwrap();
        query.addresses(60, &[EMBEDDED_FORBIDDEN[index].0])
    });

    for (number, (address, detail)) in EMBEDDED_FORBIDDEN.into_iter().enumerate() {
        let name = format!("n{number}.dns.test");
        assert_eq!(connect(&node, &format!("{name}:8080")), 403, "CONNECT {address}");
        assert_eq!(get(&node, &format!("http://{name}:8080/")).status, 403, "GET {address}");
        assert_eq!(socks_connect(&node, name.as_bytes(), 8080), Some(2), "SOCKS {address}");

        let records =
            node.wait_for_records(3, |record| is_egress_request(record) && has_fields(record, &[("dest_host", &name)]));
        assert_all_fields(&records, &[("reason", "address_forbidden"), ("detail", detail)]);

        // As a literal, the address matches no rule.
        assert_eq!(connect(&node, &format!("[{address}]:8080")), 403, "CONNECT {address}");
        assert_eq!(get(&node, &format!("http://[{address}]:8080/")).status, 403, "GET {address}");
        assert_eq!(socks_connect_v6(&node, address), Some(2), "SOCKS {address}");
    }

    node.wait_for_records(3 * EMBEDDED_FORBIDDEN.len(), |record| {
        is_egress_request(record) && has_fields(record, &[("reason", "no_grant")])
    });
}

#[test]
#[ignore = "needs user namespaces"]
fn normalizes_granted_ipv6_literal() {
    if !enter_netns_with_loopback(&normalizes_granted_ipv6_literal) {
        return;
    }

    let node = dual_stack_node(&[], CIDR_RULES);
    let v4 = Upstream::http(&node.addr(80, 8080));
    let v6 = Upstream::http("[fd00:64::80]:8080");

    // Malformed authorities first, then a port and a prefix that no rule grants.
    for (authority, status) in [
        ("fd00:64::80:8080", 400),
        ("[fd00:64::80%25eth0]:8080", 400),
        ("[fd00:64::80%eth0]:8080", 400),
        ("[fd00:64::80]8080", 400),
        ("[fd00:64::80]:8081", 403),
        ("[fd00:65::80]:8080", 403),
    ] {
        assert_eq!(connect(&node, authority), status, "{authority}");
        assert_eq!(get(&node, &format!("http://{authority}/")).status, status, "{authority}");
    }

    let spellings = ["fd00:64::80", "FD00:64:0:0:0:0:0:80", "fd00:0064::0080", "fd00:64::0.0.0.128"];
    for (index, spelling) in spellings.iter().enumerate() {
        assert_eq!(connect(&node, &format!("[{spelling}]:8080")), 200, "CONNECT {spelling}");
        let response = get(&node, &format!("http://[{spelling}]:8080/a"));
        assert_eq!((response.status, response.text().as_str()), (200, "GET /a HTTP/1.1"), "{spelling}");
        assert_eq!(socks_connect_v6(&node, spelling), Some(0), "SOCKS {spelling}");
        assert_eq!(socks_connect(&node, spelling.as_bytes(), 8080), Some(0), "SOCKS by name {spelling}");
        let received = v6.received();
        assert!(received[index].to_ascii_lowercase().contains("host: [fd00:64::80]:8080\r\n"), "{received:?}");
    }

    let records = node.expect_records(4, &[("kind", "request"), ("rule", "six"), ("method", "GET")]);
    assert_all_fields(&records, &[("dest_host", "fd00:64::80"), ("dest_addr", "[fd00:64::80]:8080")]);

    node.expect_records(12, &[("kind", "open"), ("rule", "six"), ("dest_host", "fd00:64::80")]);
    assert!(v6.peers.lock().unwrap().iter().all(|peer| peer == "fd00:64::11"));

    // An IPv4-mapped address matches the IPv4 rule and is dialed from the workload's IPv4 address.
    assert_eq!(v4.accepted(), 0);
    let upstream_ip = node.ip(80);
    assert_eq!(connect(&node, &format!("[::ffff:{upstream_ip}]:8080")), 200);
    assert_eq!(socks_connect_v6(&node, &format!("::ffff:{upstream_ip}")), Some(0));
    assert_accepted(&v4, 2);

    node.expect_records(2, &[("kind", "open"), ("rule", "four"), ("dest_host", &upstream_ip)]);
    assert!(v4.peers.lock().unwrap().iter().all(|peer| *peer == node.ip(11)));
}

#[test]
#[ignore = "needs user namespaces"]
fn ipv6_only_name_needs_ipv6_source() {
    if !enter_netns_with_loopback(&ipv6_only_name_needs_ipv6_source) {
        return;
    }

    let node = dual_stack_node(&[("fixed.dns.test", "fd00:64::80")], "");
    let _dns = start_dns(&node, |query| query.addresses(60, &["fd00:64::80"]));
    let v6 = Upstream::http("[fd00:64::80]:8080");

    for name in ["six.dns.test", "fixed.dns.test"] {
        assert_eq!(get(&node, &format!("http://{name}:8080/")).status, 200, "{name}");
    }

    // b has only an IPv4 address.
    for name in ["six.dns.test", "fixed.dns.test"] {
        let (status, _) = connect_as(&node, POD_B, &format!("{name}:8080"));
        assert_eq!(status, 502, "{name}");
        let record = node.expect_record(&[("workload", "b"), ("dest_host", name), ("kind", "request")]);
        assert_fields(&record, &[("reason", "resolve_failed"), ("detail", "dns_no_address")]);
    }

    assert_accepted(&v6, 2);
}

#[test]
fn ipv6_literal_needs_ipv6_source() {
    let rules =
        format!("{RULES}  - {{id: six, tenant: t, from: {{workload: x}}, to: {{cidr: 'fd00:64::/64', port: 8080}}}}\n");
    let node = Node::start_with(NodeOptions { rules, ..options() });
    assert_eq!(connect(&node, "[fd00:64::80]:8080"), 502);
    assert_eq!(socks_connect_v6(&node, "fd00:64::80"), Some(4), "unreachable");
    node.wait_for_records(2, is_egress_request);
    node.expect_records(2, &[("reason", "resolve_failed"), ("detail", "dns_no_address")]);
}
