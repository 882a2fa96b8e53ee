//! Each dial resolves the name once, checks every returned address and connects only to a checked address.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use hickory_resolver::proto::rr::RecordType;
use nova_testkit::{
    Node, NodeOptions, POD_B, POD_X, Upstream, assert_fields, has_fields, issue_cert, server_config, wait_until,
};
use serde_json::json;

use super::dns_server::{address_record, cname_record, encode};
use super::support::{
    WILDCARD_RULES, assert_accepted, connect, connect_as, get, is_egress_request, options, resolve_all, socks_connect,
    socks_request, start_dns, start_echo, start_with_dns,
};

#[test]
fn resolves_only_allowed_names() {
    let (node, dns, upstream) = start_with_dns(options(), resolve_all);
    for denied in ["other.test:8080", "a.dns.test:8081", "dns.test:8080", "xdns.test:8080", "a.dns.test.evil.test:8080"]
    {
        assert_eq!(connect(&node, denied), 403, "{denied}");
        let (host, port) = denied.split_once(':').unwrap();
        assert_eq!(socks_connect(&node, host.as_bytes(), port.parse().unwrap()), Some(2), "{denied}");
        assert_eq!(get(&node, &format!("http://{denied}/")).status, 403, "{denied}");
    }

    assert_eq!(dns.names(), [""; 0]);
    assert_eq!(connect(&node, "a.dns.test:8080"), 200);

    // The name is queried without search domains, and only for the workload's address family.
    let queries = dns.queries();
    assert_eq!(dns.names(), ["a.dns.test."]);
    assert_eq!(queries[0].kind, RecordType::A);
    assert_accepted(&upstream, 1);
}

#[test]
fn prevents_dns_rebinding() {
    let (node, dns, upstream) = start_with_dns(options(), |query, upstream_ip| {
        query.addresses(0, &[if query.index == 0 { upstream_ip } else { "169.254.169.254" }])
    });
    let (status, mut link) = connect_as(&node, POD_X, "a.dns.test:8080");
    assert_eq!((status, dns.count()), (200, 1), "expected one query per dial");

    link.send("ping");
    let mut echoed = [0; 4];
    link.read_exact(&mut echoed).unwrap();
    assert_eq!(&echoed, b"ping");

    let record = node.expect_record(&[("kind", "open"), ("dest_host", "a.dns.test")]);
    assert_eq!(record["dest_addr"], node.addr(80, 8080));
    assert_eq!((connect(&node, "a.dns.test:8080"), dns.count()), (403, 2));

    let record = node.wait_for_record(is_egress_request);
    assert_fields(&record, &[("reason", "address_forbidden"), ("detail", "link_local")]);
    assert_eq!(record["dest_addr"], "169.254.169.254:8080");
    assert_accepted(&upstream, 1);
}

#[test]
fn denies_name_with_any_forbidden_address() {
    let (node, _dns, upstream) = start_with_dns(options(), |query, upstream_ip| match query.name.as_str() {
        "first.dns.test." => query.addresses(60, &["169.254.169.254", upstream_ip]),
        "last.dns.test." => query.addresses(60, &[upstream_ip, "10.0.0.1"]),
        _ => query.addresses(60, &["192.0.0.192"]),
    });

    for (name, detail) in [("first", "link_local"), ("last", "private"), ("only", "reserved")] {
        assert_eq!(connect(&node, &format!("{name}.dns.test:8080")), 403, "{name}");
        let record = node.wait_for_record(|record| {
            has_fields(record, &[("dest_host", &format!("{name}.dns.test"))]) && is_egress_request(record)
        });
        assert_fields(&record, &[("reason", "address_forbidden"), ("detail", detail)]);
    }

    assert_eq!(upstream.accepted(), 0);
}

#[test]
fn checks_final_address_of_cname() {
    let node = Node::start_with(options());
    let upstream_ip = node.ip(80);
    let workload_ip = node.ip(21);
    let _dns = start_dns(&node, move |query| {
        let (cname, address) = match query.name.as_str() {
            "metadata.dns.test." => ("metadata.internal.", "169.254.169.254"),
            "own.dns.test." => ("service-a.t.nova.", workload_ip.as_str()),
            _ => ("cdn.example.", upstream_ip.as_str()),
        };
        let records = vec![cname_record(&query.name, cname), address_record(cname, 60, address.parse().unwrap())];
        encode(&query.response_with(records))
    });

    let upstream = start_echo(&node.addr(80, 8080));
    for (name, detail) in [("metadata", "link_local"), ("own", "own_listener")] {
        assert_eq!(connect(&node, &format!("{name}.dns.test:8080")), 403, "{name}");
        let record = node.expect_record(&[("dest_host", &format!("{name}.dns.test")), ("detail", detail)]);
        assert_eq!(record["dest_canonical"], if name == "own" { "service-a.t.nova" } else { "metadata.internal" });
    }

    // The canonical name is audited on a cache hit too.
    for _ in 0..2 {
        assert_eq!(connect(&node, "good.dns.test:8080"), 200);
    }

    let expected = [("kind", "open"), ("dest_host", "good.dns.test"), ("dest_canonical", "cdn.example")];
    node.expect_records(2, &expected);
    assert_accepted(&upstream, 2);
}

#[test]
fn caches_lookups_by_ttl() {
    let (node, dns, upstream) = start_with_dns(options(), |query, upstream_ip| {
        query.addresses(if query.name.starts_with("zero") { 0 } else { 300 }, &[upstream_ip])
    });
    for _ in 0..5 {
        assert_eq!(connect(&node, "zero.dns.test:8080"), 200);
        assert_eq!(connect(&node, "long.dns.test:8080"), 200);
    }

    let count = |name: &str| dns.names().iter().filter(|queried| queried.starts_with(name)).count();
    assert_eq!((count("zero"), count("long")), (5, 1));

    // The cache is per endpoint.
    assert_eq!(connect_as(&node, POD_B, "long.dns.test:8080").0, 200);
    assert_eq!(count("long"), 2);
    assert_accepted(&upstream, 11);
}

#[test]
fn limits_dns_tunneling() {
    let options = options().with_limits("x", json!({"lookups_per_second": 1}));
    let (node, dns, upstream) = start_with_dns(options, resolve_all);

    // A wildcard matches at most three labels and 100 bytes.
    let long_name = format!("{0}.{0}", "x".repeat(51));
    for (name, detail) in [("a.b.c.d", "name_labels"), (long_name.as_str(), "name_length")] {
        assert_eq!(connect(&node, &format!("{name}.dns.test:8080")), 403, "{name}");
        node.expect_record(&[("reason", "name_forbidden"), ("detail", detail)]);
    }

    assert_eq!(dns.count(), 0, "a forbidden name must not be queried");

    // One lookup per second.
    let start = Instant::now();
    assert!((0..3).all(|n| connect(&node, &format!("{n}.dns.test:8080")) == 200));
    assert!(start.elapsed() >= Duration::from_millis(1900), "{:?}", start.elapsed());

    // Lookups that would wait longer than 20 s are rejected immediately.
    let pending: Vec<_> = (3..40)
        .map(|n| {
            let mut link = node.connect_proxy(POD_X);
            link.send(format!("CONNECT {n}.dns.test:8080 HTTP/1.1\r\nHost: x\r\n\r\n"));
            link
        })
        .collect();

    wait_until("some lookups are rejected", || {
        node.audit_records().iter().any(|record| has_fields(record, &[("reason", "limit_names")]))
    });
    assert!(dns.count() < 25, "{}", dns.count());

    drop(pending);

    // Cached and statically configured names cost no tokens, and each endpoint has its own budget.
    assert_eq!(connect(&node, "0.dns.test:8080"), 200);
    assert_eq!(connect_as(&node, POD_B, "other.dns.test:8080").0, 200);

    let _plain = Upstream::http(&node.addr(80, 8088));
    assert!(upstream.accepted() >= 3);
}

#[test]
fn skips_addresses_that_refuse() {
    let node = Node::start_with(options());
    let ips = [81, 82, 80].map(|n| node.ip(n));
    let _dns = start_dns(&node, move |query| query.addresses(60, &[&ips[0], &ips[1], &ips[2]]));
    let upstream = start_echo(&node.addr(80, 8080));
    let (status, mut link) = connect_as(&node, POD_X, "a.dns.test:8080");
    assert_eq!(status, 200);

    link.send("ping");
    link.read_exact(&mut [0; 4]).unwrap();
    let record = node.expect_record(&[("kind", "open"), ("direction", "egress")]);
    assert_eq!(record["dest_addr"], node.addr(80, 8080));
    assert_accepted(&upstream, 1);
}

#[test]
fn balances_across_cached_addresses() {
    let node = Node::start_with(options());
    let ips = [80, 81, 82].map(|n| node.ip(n));
    let replicas = ips.each_ref().map(|ip| start_echo(&format!("{ip}:8080")));
    let dns = start_dns(&node, move |query| query.addresses(300, &[&ips[0], &ips[1], &ips[2]]));

    wait_until("every replica is dialed", || {
        assert_eq!(connect(&node, "a.dns.test:8080"), 200);
        replicas.iter().all(|replica| replica.accepted() > 0)
    });
    assert_eq!(dns.count(), 1);
}

#[test]
fn balances_across_local_pods() {
    let ports = json!({
        "raw": {"name": "raw", "port": 5432, "target_port": 15432, "mode": "tcp", "protocol": "tcp"},
        "wrapped": {"name": "wrapped", "port": 7443, "target_port": 15432, "mode": "mtls", "protocol": "tcp"},
    });

    // Turn b's pod into a second replica of service-a.
    let options = NodeOptions::default().edit_rule("b-to-plain", json!(null));
    let options = options.edit_endpoint("b", json!({"workload_id": "service-a", "ports": ports}));

    let node = Node::start_with(NodeOptions { hosts: vec![("service-a.t.nova".to_owned(), String::new())], ..options });
    wait_until("both pods are serving", || {
        let endpoints = node.admin(&json!({"op": "endpoints"})).unwrap();
        let pods = endpoints.as_array().unwrap().iter().filter(|row| row["workload"] == "service-a");
        pods.filter(|row| row["stage"] == "serving").count() == 2
    });

    let addresses = [21, 31].map(|n| node.addr(n, 7443));
    wait_until("both pods are dialed", || {
        assert_eq!(connect(&node, "service-a.t.nova:7443"), 200);
        let records = node.audit_records();
        addresses.iter().all(|address| records.iter().any(|record| record["dest_addr"] == *address))
    });
}

#[test]
fn fails_over_on_reset_and_bad_cert() {
    let options = NodeOptions::default().with_host("api.test", "NET.81, NET.80").with_host("up.test", "NET.82, NET.83");
    let node =
        Node::start_with(options.edit_rule("x-to-upgraded", json!({"to": {"port": 9443}})).with_rules(WILDCARD_RULES));
    let good = Upstream::https(&node.addr(80, 9443), &issue_cert(&node.web_ca, "spiffe://web/api", "api.test"));
    let genuine = Upstream::https(&node.addr(83, 9443), &issue_cert(&node.web_ca, "spiffe://web/up", "up.test"));
    let broken = Upstream::start(&node.addr(81, 9443), drop);

    let untrusted_cert = issue_cert(&node.partner_ca, "spiffe://web/up", "up.test");
    let config = server_config(&untrusted_cert);
    let impostor = Upstream::start(&node.addr(82, 9443), move |stream| {
        let server = rustls::ServerConnection::new(config.clone()).unwrap();
        let mut tls = rustls::StreamOwned::new(server, stream);
        let _ = tls.write_all(b"x").and_then(|()| tls.flush());
    });
    assert_eq!(get(&node, "http://api.test:9443/v1/a").status, 200);
    assert_accepted(&broken, 1);
    assert_accepted(&good, 1);
    assert_eq!(get(&node, "http://up.test:9443/a").status, 200);

    let record = node.expect_record(&[("dest_host", "up.test"), ("dest_addr", &genuine.address)]);
    assert_fields(&record["dest_skipped"][0], &[("addr", &impostor.address), ("reason", "upstream_identity")]);
    assert_accepted(&impostor, 1);
}

#[test]
fn denies_ip_literal_without_reverse_lookup() {
    let (node, dns, _upstream) = start_with_dns(options(), resolve_all);
    let octets = node.ip(80).parse::<std::net::Ipv4Addr>().unwrap().octets();
    assert_eq!(socks_request(&node, &[&[5, 1, 0, 1][..], &octets, &8080_u16.to_be_bytes()].concat()), Some(2));

    let v6 = "2606:4700::1111".parse::<std::net::Ipv6Addr>().unwrap().octets();
    assert_eq!(socks_request(&node, &[&[5, 1, 0, 4][..], &v6, &8080_u16.to_be_bytes()].concat()), Some(2));
    assert_eq!(connect(&node, &node.addr(80, 8080)), 403);

    // Without a port, both 80 and 443 are evaluated, and the audit hint is preserved.
    let response = get(&node, &format!("http://{}/", node.ip(80)));
    assert_eq!(response.status, 403);
    assert!(!response.text().contains("cidr"), "the hint belongs only in the audit log: {response:?}");

    node.expect_records(4, &[("reason", "no_grant"), ("detail", "ip_target_no_cidr_rule")]);
    assert_eq!(connect(&node, "other.test:8080"), 403);

    node.wait_for_record(|record| has_fields(record, &[("dest_host", "other.test")]) && record["detail"].is_null());
    assert_eq!(dns.count(), 0);
    assert_eq!(socks_connect(&node, b"a.dns.test", 8080), Some(0), "socks5h");
}
