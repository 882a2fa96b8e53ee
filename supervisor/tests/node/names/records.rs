//! SRV and TXT queries from guests.

use std::io::Read;

use hickory_resolver::proto::op::{Message, Query, ResponseCode};
use hickory_resolver::proto::rr::rdata::{SRV, TXT};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use nova_proto::hello::HelloKind;
use nova_testkit::{Node, POD_X, assert_fields, boot_token, decision_input, has_fields};

use super::dns_server::{DnsQuery, DnsServer, address_record, encode};
use super::support::{options, start_dns};

fn name(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

fn answer(record_type: RecordType) -> RData {
    match record_type {
        RecordType::SRV => RData::SRV(SRV::new(0, 5, 27017, name("shard.dns.test."))),
        _ => RData::TXT(TXT::try_new([*b"replicaSet=rs0"].into_iter()).unwrap()),
    }
}

/// Starts a node whose DNS server adds an address hint to each answer.
fn start() -> (Node, DnsServer) {
    let node = Node::start_with(options());
    let dns = start_dns(&node, |query: &DnsQuery| {
        if query.name.starts_with("broken.") {
            return query.error_response(ResponseCode::ServFail);
        }
        let mut response = query.response_with(vec![Record::from_rdata(name(&query.name), 30, answer(query.kind))]);
        response.add_additional(address_record("shard.dns.test.", 30, [10, 9, 8, 7].into()));
        encode(&response)
    });
    (node, dns)
}

pub(crate) fn ask(node: &Node, queried: &str, record_type: RecordType) -> Message {
    let mut query = Message::query();
    query.add_query(Query::query(name(&format!("{queried}.")), record_type));
    let bytes = query.to_vec().unwrap();
    let mut link = node.guest(POD_X).dial(HelloKind::Dns as u8, boot_token(POD_X), "");
    link.send([&u16::try_from(bytes.len()).unwrap().to_be_bytes()[..], &bytes].concat());
    let mut len = [0; 2];
    link.read_exact(&mut len).unwrap();
    let mut bytes = vec![0; u16::from_be_bytes(len).into()];
    link.read_exact(&mut bytes).unwrap();
    let response = Message::from_vec(&bytes).unwrap();
    assert_eq!((response.metadata.id, &response.queries), (query.metadata.id, &query.queries));
    response
}

#[test]
fn answers_for_granted_names_without_hints() {
    let (node, dns) = start();
    let queries = [
        // The two lookups of `mongodb+srv://cluster.dns.test`.
        ("_MongoDB._tcp.Cluster.dns.test", RecordType::SRV),
        ("cluster.dns.test", RecordType::TXT),
        // A rule with an `http` block, and a wildcard that covers only the whole name.
        ("_grpc_config.api.test", RecordType::TXT),
        ("_ldap._tcp.dns.test", RecordType::SRV),
    ];

    for (queried, record_type) in queries {
        let response = ask(&node, queried, record_type);
        let records: Vec<_> = response.all_sections().map(|record| record.data.clone()).collect();
        assert_eq!(records, [answer(record_type)], "{queried}");
    }

    assert_eq!(dns.names(), queries.map(|(queried, _)| format!("{}.", queried.to_ascii_lowercase())));
    let record = node.expect_record(&[("query", "SRV _mongodb._tcp.cluster.dns.test")]);
    assert_fields(&record, &[("verdict", "allow"), ("dest_host", "cluster.dns.test")]);
    assert_eq!(decision_input(&record)["protocol"], "dns");
    assert_eq!(ask(&node, "broken.dns.test", RecordType::TXT).metadata.response_code, ResponseCode::ServFail);
}

#[test]
fn sends_no_query_without_grant() {
    let (node, dns) = start();
    let queries = [
        ("evil.test", RecordType::TXT, "no_grant"),
        ("dns.test", RecordType::TXT, "no_grant"),
        ("secret.tcp.test", RecordType::TXT, "no_grant"),
        ("_a._secret.tcp.test", RecordType::SRV, "no_grant"),
        ("_sixteen-bytes-xx._tcp.tcp.test", RecordType::SRV, "no_grant"),
        ("_a._tcp.a.b.c.d.dns.test", RecordType::SRV, "name_forbidden"),
        ("_a._tcp.service-a", RecordType::SRV, "connect"),
        ("tcp.test", RecordType::MX, "unsupported"),
    ];

    for (queried, record_type, _) in queries {
        let response = ask(&node, queried, record_type);
        assert_eq!((response.metadata.response_code, response.answers.len()), (ResponseCode::NoError, 0), "{queried}");
    }

    let records = node.wait_for_records(queries.len(), |record| has_fields(record, &[("kind", "request")]));
    let mut reasons: Vec<_> = records.iter().map(|record| record["reason"].as_str().unwrap()).collect();
    let mut expected = queries.map(|(.., reason)| reason);
    reasons.sort_unstable();
    expected.sort_unstable();
    assert_eq!(reasons, expected);
    assert_eq!(dns.names(), [""; 0]);
}

#[test]
fn any_host_skips_private_domains() {
    let (node, _dns) = start();
    node.publish("- {id: any, tenant: t, from: {workload: x}, to: {external: '*', port: 443}}");

    for (queried, answers) in [("_ldap._tcp.dns.test", 1), ("_ldap._tcp.corp.internal", 0)] {
        assert_eq!(ask(&node, queried, RecordType::TXT).all_sections().count(), answers, "{queried}");
    }
}
