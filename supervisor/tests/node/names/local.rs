//! Names that resolve without a DNS answer: workloads on this node, and the hosts file.

use hickory_resolver::proto::op::ResponseCode;
use nova_testkit::{Node, NodeOptions, wait_until};

use super::support::{connect, get, options, resolve_all, start_dns, start_echo, start_with_dns};

#[test]
fn falls_back_to_local_workloads() {
    let node = Node::start_with(options().with_host("service-a.t.nova", ""));
    let dns = start_dns(&node, |query| query.error_response(ResponseCode::NXDomain));
    for host in ["service-a.t.nova", "service-a"] {
        assert_eq!(get(&node, &format!("http://{host}:8443/v1/orders/1")).status, 200, "{host}");
    }
    assert_eq!(dns.names()[0], "service-a.t.nova.", "DNS comes first, because it covers other nodes");
}

#[test]
fn queries_loopback_server_but_never_dials_loopback() {
    let (node, dns, upstream) = start_with_dns(NodeOptions { lab: false, ..options() }, resolve_all);
    assert_eq!(connect(&node, "a.dns.test:8080"), 403);
    node.expect_record(&[("kind", "request"), ("reason", "address_forbidden"), ("detail", "loopback")]);
    assert_eq!((dns.count(), upstream.accepted()), (1, 0));
}

#[test]
fn watches_hosts_file() {
    let prepare = |dir: &std::path::Path, _: &_| std::fs::write(dir.join("hosts"), "").unwrap();
    let node = Node::start_with(NodeOptions { resolver: "hosts_file = \"hosts\"", prepare, ..options() });
    let _upstream = start_echo(&node.addr(80, 8080));
    assert_eq!(connect(&node, "a.dns.test:8080"), 502);

    node.write_file("hosts", node.template("NET.80 A.dns.test\n").as_bytes());
    wait_until("the name resolves", || connect(&node, "a.dns.test:8080") == 200);
    std::fs::remove_file(node.dir.path().join("hosts")).unwrap();
    node.wait_for_warning("keeping the previous names");
    assert_eq!(connect(&node, "a.dns.test:8080"), 200);
}
