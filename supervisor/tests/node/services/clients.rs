//! The client addresses that a pod's relay is told.

use nova_proto::control::endpoint_update::Op;
use nova_testkit::{HTTPS_PORT, NodeOptions, POD_A, TlsClient, read_request};

use super::{Fixture, ORDER};

#[test]
fn pools_app_connections_by_client_address() {
    let mut fixture = Fixture::start(NodeOptions { workers: 1, ..NodeOptions::default() });
    let mut endpoint = fixture.node.endpoint_messages().into_iter().find(|it| it.pod_uid == POD_A).unwrap();
    let server = format!("{}:{HTTPS_PORT}", endpoint.workload_ip);
    endpoint.real_addresses = true;
    fixture.send(Op::Upsert(endpoint));

    let node = &fixture.node;
    node.guest(POD_A).serve(|mut link, _| {
        while read_request(&mut link).is_ok() {
            link.send(format!("HTTP/1.1 200 OK\r\nTarget: {}\r\nContent-Length: 0\r\n\r\n", link.target));
        }
    });

    let svid = node.svid("x");
    let seen_address = |from: &str| {
        let mut client = TlsClient::connect(from, &server, Some(&svid)).unwrap();
        let response = client.round_trip(format!("GET {ORDER} HTTP/1.1\r\nHost: service-a\r\n\r\n"));
        Some(response.header("target")?.split_once('@')?.1.to_owned())
    };
    nova_testkit::wait_until("the update applies", || seen_address(&node.ip(70)).is_some());

    for from in [71, 72, 71].map(|n| node.ip(n)) {
        assert_eq!(seen_address(&from), Some(from));
    }
}
