//! Misbehaving DNS servers. Every lookup must end with a response to the app and a reason in the audit log.

use std::time::Duration;

use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::{Name, Record};
use nova_testkit::{Node, NodeOptions, assert_fields, has_fields};

use super::dns_server::{DnsQuery, DnsServer, address_record, cname_record, delayed, encode};
use super::support::{assert_accepted, connect, is_egress_request, options, start_dns, start_echo, start_with_dns};

/// Resolver configuration for lookups that are expected to time out.
const SHORT_TIMEOUT_RESOLVER: &str = "servers = [\"NET.53:5353\"]\ntimeout = \"2s\"";

/// The result of one dial.
struct DialOutcome {
    status: u16,
    detail: String,
    dns: DnsServer,
    connections: usize,
}

fn dial(handler: impl Fn(&DnsQuery, &str) -> Vec<Vec<u8>> + Send + Sync + 'static) -> DialOutcome {
    dial_with(options(), handler)
}

fn dial_with(
    options: NodeOptions,
    handler: impl Fn(&DnsQuery, &str) -> Vec<Vec<u8>> + Send + Sync + 'static,
) -> DialOutcome {
    let (node, dns, upstream) = start_with_dns(options, handler);
    let status = connect(&node, "a.dns.test:8080");
    let mut detail = String::new();
    if status == 200 {
        assert_accepted(&upstream, 1);
    } else {
        let record = node.wait_for_record(is_egress_request);
        assert_fields(&record, &[("verdict", "error"), ("reason", "resolve_failed")]);
        detail = record["detail"].as_str().unwrap_or_default().to_owned();
    }

    DialOutcome { status, detail, dns, connections: upstream.accepted() }
}

fn assert_dial_fails(
    detail: &str,
    handler: impl Fn(&DnsQuery, &str) -> Vec<Vec<u8>> + Send + Sync + 'static,
) -> DialOutcome {
    let options =
        if detail == "dns_timeout" { NodeOptions { resolver: SHORT_TIMEOUT_RESOLVER, ..options() } } else { options() };
    let outcome = dial_with(options, handler);
    assert_eq!((outcome.status, outcome.detail.as_str(), outcome.connections), (502, detail, 0));
    outcome
}

/// Encodes a response with the truncation (TC) bit set.
fn truncated(query: &DnsQuery, records: Vec<Record>) -> Vec<Vec<u8>> {
    let mut message = query.response_with(records);
    message.metadata.truncation = true;
    encode(&message)
}

#[test]
fn does_not_retry_nxdomain() {
    let outcome = assert_dial_fails("dns_no_name", |query, _| query.error_response(ResponseCode::NXDomain));
    assert_eq!(outcome.dns.count(), 1);
}

#[test]
fn does_not_retry_empty_answer() {
    assert_eq!(assert_dial_fails("dns_no_address", |query, _| encode(&query.response_with(Vec::new()))).dns.count(), 1);
}

#[test]
fn reports_servfail_and_refused() {
    assert_dial_fails("dns_server_failed", |query, _| query.error_response(ResponseCode::ServFail));
    assert_dial_fails("dns_server_failed", |query, _| query.error_response(ResponseCode::Refused));
}

#[test]
fn times_out_silent_server() {
    assert_dial_fails("dns_timeout", |_, _| Vec::new());
}

#[test]
fn reports_unreachable_server() {
    let node = Node::start_with(NodeOptions { resolver: SHORT_TIMEOUT_RESOLVER, ..options() });
    assert_eq!(connect(&node, "a.dns.test:8080"), 502);
    let record = node.wait_for_record(is_egress_request);
    assert!(has_fields(&record, &[("reason", "resolve_failed")]) && record["detail"] != "dns_no_name", "{record}");
}

#[test]
fn waits_for_slow_response() {
    let outcome = dial(|query, upstream_ip| delayed(Duration::from_millis(700), query.addresses(60, &[upstream_ip])));
    assert_eq!((outcome.status, outcome.connections), (200, 1));
}

#[test]
fn retries_truncated_response_over_tcp() {
    let outcome = dial(|query, ip| if query.tcp { query.addresses(60, &[ip]) } else { truncated(query, Vec::new()) });
    assert_eq!((outcome.status, outcome.connections), (200, 1));
    assert_eq!(outcome.dns.queries().iter().map(|query| query.tcp).collect::<Vec<_>>(), [false, true]);
}

#[test]
fn rejects_truncated_tcp_response() {
    assert_dial_fails("dns_bad_answer", |query, upstream_ip| {
        truncated(query, vec![address_record(&query.name, 60, upstream_ip.parse().unwrap())])
    });
}

#[test]
fn times_out_silent_tcp_server() {
    assert_dial_fails("dns_timeout", |query, _| if query.tcp { Vec::new() } else { truncated(query, Vec::new()) });
}

#[test]
fn falls_back_from_unresponsive_server() {
    let servers = "servers = [\"NET.54:5353\", \"NET.53:5353\"]\ntimeout = \"20s\"";
    let options = NodeOptions { resolver: servers, ..options() };
    let (node, _dns, upstream) = start_with_dns(options, |query, upstream_ip| query.addresses(0, &[upstream_ip]));
    assert_eq!(connect(&node, "a.dns.test:8080"), 200);
    let _silent = DnsServer::start(&node.addr(54, 5353), |_| Vec::new());
    assert_eq!(connect(&node, "b.dns.test:8080"), 200);
    assert_accepted(&upstream, 2);
}

#[test]
fn falls_back_only_on_server_failure() {
    // The long timeout keeps a slow machine from triggering the fallback.
    let servers = "servers = [\"NET.54:5353\", \"NET.53:5353\"]\ntimeout = \"100s\"";
    let node = Node::start_with(NodeOptions { resolver: servers, ..options() });
    let upstream_ip = node.ip(80);

    let internal_ip = node.ip(80);
    let _first = DnsServer::start(&node.addr(54, 5353), move |query| match query.name.as_str() {
        "inside.dns.test." => delayed(Duration::from_millis(50), query.addresses(0, &[&internal_ip])),
        "missing.dns.test." => query.error_response(ResponseCode::NXDomain),
        "failed.dns.test." => query.error_response(ResponseCode::ServFail),
        _ => query.error_response(ResponseCode::Refused),
    });

    let second = start_dns(&node, move |query| match query.name.as_str() {
        "inside.dns.test." => query.error_response(ResponseCode::NXDomain),
        _ => query.addresses(0, &[&upstream_ip]),
    });

    let upstream = start_echo(&node.addr(80, 8080));
    assert_eq!(connect(&node, "inside.dns.test:8080"), 200);
    assert_eq!(connect(&node, "missing.dns.test:8080"), 502);
    assert_eq!(second.names(), [""; 0], "the second server should not see names that the first one resolves");

    for name in ["failed", "refused"] {
        assert_eq!(connect(&node, &format!("{name}.dns.test:8080")), 200, "{name}");
    }

    assert_accepted(&upstream, 3);
}

#[test]
fn checks_every_address_of_large_response() {
    // 2,000 addresses do not fit in a UDP message, so they are sent over TCP.
    let oversized = |query: &DnsQuery, upstream_ip: &str, last: &str| {
        if !query.tcp {
            return truncated(query, Vec::new());
        }
        let addresses = (0..2000).map(|_| upstream_ip).chain([last]);
        let records = addresses.map(|text| address_record(&query.name, 60, text.parse().unwrap()));
        encode(&query.response_with(records.collect()))
    };

    let outcome = dial(move |query, upstream_ip| oversized(query, upstream_ip, upstream_ip));
    assert_eq!((outcome.status, outcome.connections), (200, 1));

    let node = Node::start_with(options());
    let upstream_ip = node.ip(80);
    let _dns = start_dns(&node, move |query| oversized(query, &upstream_ip, "169.254.169.254"));
    assert_eq!(connect(&node, "a.dns.test:8080"), 403);
    node.expect_record(&[("reason", "address_forbidden"), ("detail", "link_local")]);
}

#[test]
fn stops_at_cname_loop() {
    let outcome = assert_dial_fails("dns_no_address", |query, _| {
        let target = if query.name == "a.dns.test." { "b.dns.test." } else { "a.dns.test." };
        encode(&query.response_with(vec![cname_record(&query.name, target)]))
    });
    assert!(outcome.dns.count() <= 20, "{:?}", outcome.dns.names());

    let outcome = assert_dial_fails("dns_no_address", |query, _| {
        encode(&query.response_with(vec![
            cname_record("a.dns.test.", "b.dns.test."),
            cname_record("b.dns.test.", "a.dns.test."),
        ]))
    });
    assert!(outcome.dns.count() <= 20, "{:?}", outcome.dns.names());
}

#[test]
fn bounds_cname_chain() {
    let outcome = assert_dial_fails("dns_no_address", |query, _| {
        let next = format!("{}.dns.test.", query.index + 1);
        encode(&query.response_with(vec![cname_record(&query.name, &next)]))
    });
    assert!(outcome.dns.count() <= 20, "{:?}", outcome.dns.names());
}

#[test]
fn ignores_response_with_wrong_id() {
    let forged = |query: &DnsQuery| {
        let mut packets = query.addresses(60, &["169.254.169.254"]);
        packets[0][1] ^= 0x55;
        packets
    };

    let outcome = dial(move |query, upstream_ip| [forged(query), query.addresses(60, &[upstream_ip])].concat());
    assert_eq!((outcome.status, outcome.connections), (200, 1));
    assert_dial_fails("dns_timeout", move |query, _| forged(query));
}

#[test]
fn ignores_response_for_other_name() {
    assert_dial_fails("dns_timeout", |query, _| {
        let mut message =
            query.response_with(vec![address_record("evil.test.", 60, "169.254.169.254".parse().unwrap())]);
        message.queries[0].set_name(Name::from_ascii("evil.test.").unwrap());
        encode(&message)
    });
}

#[test]
fn ignores_malformed_response() {
    for bytes in [&b"\0\0"[..], &[0xff; 600]] {
        assert_dial_fails("dns_timeout", move |query, _| {
            let mut packet = query.response_with(Vec::new()).to_vec().unwrap()[..2].to_vec();
            packet.extend(bytes);
            vec![packet]
        });
    }
}
