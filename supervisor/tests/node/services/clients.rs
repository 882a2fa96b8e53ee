//! The client addresses that a pod's relay is told.

use nova_testkit::{HTTPS_PORT, NodeOptions, POD_A, TlsClient, read_request};

use super::{Fixture, ORDER};

#[test]
fn pools_app_connections_by_client_address() {
    let fixture = Fixture::start(NodeOptions { workers: 1, ..NodeOptions::default() });
    let server = fixture.node.addr(21, HTTPS_PORT);

    let node = &fixture.node;
    node.guest(POD_A).serve(|mut link, _| {
        while read_request(&mut link).is_ok() {
            let client = link.client.map(|ip| ip.to_string()).unwrap_or_default();
            link.send(format!("HTTP/1.1 200 OK\r\nClient: {client}\r\nContent-Length: 0\r\n\r\n"));
        }
    });

    let svid = node.svid("x");
    let seen_address = |from: &str| {
        let mut client = TlsClient::connect(from, &server, Some(&svid)).unwrap();
        let response = client.round_trip(format!("GET {ORDER} HTTP/1.1\r\nHost: service-a\r\n\r\n"));
        response.header("client").map(|client| client.to_owned())
    };

    for from in [71, 72, 71].map(|n| node.ip(n)) {
        assert_eq!(seen_address(&from), Some(from));
    }
}
