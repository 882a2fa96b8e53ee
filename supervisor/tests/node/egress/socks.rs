//! Wire-level tests of SOCKS5 (RFC 1928).

use std::io::{Read, Write};

use nova_testkit::{GuestStream, Node, POD_X, Upstream};

use super::modes::{socks_domain, socks_request};

const SUCCEEDED: u8 = 0;
const GENERAL_FAILURE: u8 = 1;
const NOT_ALLOWED: u8 = 2;
const CONNECTION_REFUSED: u8 = 5;
const COMMAND_UNSUPPORTED: u8 = 7;
const ADDRESS_UNSUPPORTED: u8 = 8;

fn reply_code(node: &Node, command: u8, address_type: u8, address: &[u8], port: u16) -> u8 {
    let mut link = node.connect_proxy(POD_X);
    let reply = socks_request(&mut link, command, address_type, address, port);
    assert_eq!((reply[0], &reply[2..]), (5, &[0, 1, 0, 0, 0, 0, 0, 0][..]), "{reply:?}");
    if reply[1] != SUCCEEDED {
        assert_eq!(link.read_remaining().unwrap(), b"");
    }
    reply[1]
}

#[test]
fn maps_failures_to_reply_codes() {
    let node = Node::start();
    assert_eq!(reply_code(&node, 1, 3, &socks_domain("evil.test"), 443), NOT_ALLOWED);

    // Allowed, but the port has no listener.
    assert_eq!(reply_code(&node, 1, 3, &socks_domain("tcp.test"), 5432), CONNECTION_REFUSED);
    assert_eq!(reply_code(&node, 2, 1, &[1, 1, 1, 1], 443), COMMAND_UNSUPPORTED);
    assert_eq!(reply_code(&node, 3, 3, &socks_domain("tcp.test"), 5432), COMMAND_UNSUPPORTED);
    assert_eq!(reply_code(&node, 1, 3, &socks_domain("tcp.test"), 0), GENERAL_FAILURE);

    let mut link = node.connect_proxy(POD_X);
    link.send([5, 1, 0]);
    link.read_exact(&mut [0; 2]).unwrap();
    link.send([5, 1, 0, 5]);
    let mut reply = [0; 10];
    link.read_exact(&mut reply).unwrap();
    assert_eq!(reply, [5, ADDRESS_UNSUPPORTED, 0, 1, 0, 0, 0, 0, 0, 0]);

    // Use a fresh node, because the circuit breaker blocks a dial that has just failed.
    let node = Node::start();
    let _upstream = Upstream::start(&node.addr(80, 5432), |_| {});
    assert_eq!(reply_code(&node, 1, 3, &socks_domain("TCP.test"), 5432), SUCCEEDED);
}

#[test]
fn recognizes_ip_literals_in_any_form() {
    let node = Node::start();
    let v6: std::net::Ipv6Addr = "2a00:1450:4007:816::200e".parse().unwrap();
    for (address_type, address) in [
        (1, vec![127, 0, 0, 1]),
        (4, v6.octets().to_vec()),
        (3, socks_domain("2a00:1450:4007:816::200e")),
        (3, socks_domain("127.0.0.1")),
        (3, socks_domain("10.0.0.1")),
    ] {
        assert_eq!(reply_code(&node, 1, address_type, &address, 443), NOT_ALLOWED, "{address:?}");
    }

    // Addresses are never mapped back to host names.
    let records = node.expect_records(5, &[("kind", "request"), ("reason", "no_grant")]);
    assert!(records.iter().all(|record| record["detail"] == "ip_target_no_cidr_rule"), "{records:#?}");

    let v6_records = records.iter().filter(|record| record["dest_host"] == "2a00:1450:4007:816::200e");
    assert_eq!(v6_records.count(), 2, "{records:#?}");
}

#[test]
fn rejects_and_audits_invalid_names() {
    let node = Node::start();
    let long_name = "a".repeat(255);
    for name in [
        "",
        long_name.as_str(),
        "a b.test",
        "a%20.test",
        "a\r\nb.test",
        "a\0b.test",
        "0x7f.1",
        "tcp.test:5432",
        "[tcp.test]",
    ] {
        assert_eq!(reply_code(&node, 1, 3, &socks_domain(name), 5432), GENERAL_FAILURE, "{name:?}");
    }

    node.expect_records(9, &[("kind", "request"), ("reason", "bad_destination")]);
}

#[test]
fn supports_only_no_auth_method() {
    let node = Node::start();
    let mut link = node.connect_proxy(POD_X);
    link.send([5, 1, 2]);
    let mut selected_method = [0; 2];
    link.read_exact(&mut selected_method).unwrap();
    assert_eq!(selected_method, [5, 0xff]);
    assert_eq!(link.read_remaining().unwrap(), b"");

    let mut link = node.connect_proxy(POD_X);
    link.send([5, 3, 2, 1, 0]);
    link.read_exact(&mut selected_method).unwrap();
    assert_eq!(selected_method, [5, 0]);
}

#[test]
fn handles_fragmented_and_pipelined_input() {
    let node = Node::start();
    let _upstream = Upstream::start(&node.addr(80, 5432), |mut stream| {
        let mut buf = [0; 5];
        if stream.read_exact(&mut buf).is_ok() {
            let _ = stream.write_all(&buf);
        }
    });

    let request = [&[5, 1, 0, 5, 1, 0, 3][..], &socks_domain("tcp.test"), &5432_u16.to_be_bytes(), b"early"].concat();
    let send_bytewise = |link: &mut GuestStream| request.iter().for_each(|byte| link.send([*byte]));
    let send_all = |link: &mut GuestStream| link.send(&request);
    for send in [&send_bytewise as &dyn Fn(&mut GuestStream), &send_all] {
        let mut link = node.connect_proxy(POD_X);
        send(&mut link);
        let mut reply = [0; 17];
        link.read_exact(&mut reply).unwrap();
        assert_eq!(reply[..4], [5, 0, 5, 0]);
        assert_eq!(&reply[12..], b"early");
    }
}
