//! PROXY protocol v2 headers on `tcp` ports, checked against the bytes that the app receives.

use std::io::{Read, Write};
use std::net::SocketAddr;

use nova_identity::IssuedCertificate;
use nova_testkit::{Node, NodeOptions, POD_A, TlsClient};
use serde_json::json;

/// Port that carries opaque TCP inside mTLS.
const MTLS_TCP: u16 = 7443;

fn plan(half_close: bool) -> NodeOptions {
    let with_header = json!({"proxy_protocol_v2": true});
    let ports = json!({"ports": {"raw": with_header, "wrapped": with_header}});
    NodeOptions { half_close, ..NodeOptions::default().edit_endpoint("service-a", ports) }
}

/// Runs an app that reads until EOF, then echoes everything it received.
fn serve_echo(node: &Node) {
    node.guest(POD_A).serve(|mut link, _| {
        let Ok(received) = link.read_remaining() else { return };
        link.send(received);
        link.finish();
    });
}

fn tlv(kind: u8, value: &[u8]) -> Vec<u8> {
    let mut bytes = vec![kind];
    bytes.extend(u16::try_from(value.len()).unwrap().to_be_bytes());
    bytes.extend(value);
    bytes
}

fn header(source: SocketAddr, destination: SocketAddr, tlvs: &[u8]) -> Vec<u8> {
    let (SocketAddr::V4(source), SocketAddr::V4(destination)) = (source, destination) else {
        unreachable!("the node has IPv4 only")
    };

    let mut body = [source.ip().octets(), destination.ip().octets()].concat();
    body.extend([source.port().to_be_bytes(), destination.port().to_be_bytes()].concat());
    body.extend(tlvs);
    let mut header = b"\r\n\r\n\0\r\nQUIT\n\x21\x11".to_vec();
    header.extend(u16::try_from(body.len()).unwrap().to_be_bytes());
    header.extend(body);
    header
}

fn mtls_tlvs(svid: &IssuedCertificate) -> Vec<u8> {
    let mut ssl = vec![7, 0, 0, 0, 0];
    ssl.extend(tlv(0x21, b"TLS 1.3"));
    ssl.extend(tlv(0x28, &svid.chain[0]));
    [tlv(0x02, b"service-a.t.nova"), tlv(0x20, &ssl), tlv(0xE7, b"spiffe://dev.invalid/t/t/w/x")].concat()
}

#[test]
fn sends_only_addresses_for_plaintext() {
    for half_close in [true, false] {
        let node = Node::start_with(plan(half_close));
        serve_echo(&node);
        let mut client = node.connect_raw();
        let expected = header(client.local_addr().unwrap(), client.peer_addr().unwrap(), &[]);
        client.write_all(b"hello").unwrap();
        client.shutdown(std::net::Shutdown::Write).unwrap();
        let mut received = Vec::new();
        client.read_to_end(&mut received).unwrap();
        assert_eq!(received, [&expected[..], b"hello"].concat());

        // The header does not count as payload.
        let close = node.expect_record(&[("kind", "close"), ("direction", "ingress")]);
        assert!(close["bytes_in"] == 5 && close["bytes_out"] == received.len(), "{close}");
    }
}

#[test]
fn sends_certificate_and_spiffe_id_for_mtls() {
    let node = Node::start_with(plan(false));
    serve_echo(&node);
    let x = node.svid("x");
    let mut client = node.connect_mtls(Some(&x), MTLS_TCP).unwrap();

    // A header forged by the client arrives as payload after the supervisor's.
    let forged = header(([6, 6, 6, 6], 6).into(), ([10, 0, 0, 1], 443).into(), &tlv(0xE7, b"spiffe://evil"));
    client.send(&forged);
    client.close_notify();
    let mut received = Vec::new();
    let _ = client.read_to_end(&mut received);
    let source = client.tcp().local_addr().unwrap();
    let destination = client.tcp().peer_addr().unwrap();
    let expected = header(source, destination, &mtls_tlvs(&x));
    assert_eq!(hex::encode(&received), hex::encode([expected, forged].concat()));
}

#[test]
fn sends_no_identity_for_server_only_tls() {
    for half_close in [true, false] {
        let plan = plan(half_close).with_port(
            "{name: edge, port: 7444, target_port: 15432, mode: tls, protocol: tcp, proxy_protocol_v2: true}",
        );
        let rule = "  - {id: edge, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: edge}}\n";
        let node = Node::start_with(plan.with_rules(rule));
        serve_echo(&node);
        let mut ssl = vec![1, 0, 0, 0, 0];
        ssl.extend(tlv(0x21, b"TLS 1.3"));

        // The port does not request a client certificate, so none is sent or reported.
        for svid in [None, Some(node.svid("x"))] {
            let mut client = node.connect_mtls(svid.as_ref(), 7444).unwrap();
            client.send("hello");
            client.close_notify();
            let mut received = Vec::new();
            let _ = client.read_to_end(&mut received);
            let source = client.tcp().local_addr().unwrap();
            let destination = client.tcp().peer_addr().unwrap();
            let expected = header(source, destination, &[tlv(0x02, b"service-a.t.nova"), tlv(0x20, &ssl)].concat());
            assert_eq!(hex::encode(&received), hex::encode([&expected[..], b"hello"].concat()));
        }
    }
}

#[test]
fn sends_header_before_client_data() {
    let node = Node::start_with(plan(true));
    node.guest(POD_A).serve(|mut link, app| {
        let mut head = [0; 28];
        if link.read_exact(&mut head).is_ok() {
            app.record(&hex::encode(head));
            link.send("220 ready\r\n");
        }
        let _ = link.read_remaining();
    });

    let mut client = node.connect_raw();
    let mut greeting = [0; 11];
    client.read_exact(&mut greeting).unwrap();
    assert_eq!(&greeting, b"220 ready\r\n");

    // Health checks also send a header, but with the LOCAL command. Keep only PROXY (0x21).
    let proxy_headers = || -> Vec<String> {
        let received = node.app_requests();
        received.into_iter().filter(|header| header.starts_with(&hex::encode(b"\r\n\r\n\0\r\nQUIT\n\x21"))).collect()
    };

    let expected = header(client.local_addr().unwrap(), client.peer_addr().unwrap(), &[]);
    assert_eq!(proxy_headers(), [hex::encode(expected)]);
}

#[test]
fn omits_header_unless_enabled() {
    let node = Node::start();
    serve_echo(&node);
    let mut client = node.connect_raw();
    client.write_all(b"hello").unwrap();
    client.shutdown(std::net::Shutdown::Write).unwrap();
    let mut received = Vec::new();
    client.read_to_end(&mut received).unwrap();
    assert_eq!(received, b"hello");
    drop(TlsClient::connect(&node.ip(99), &node.addr(21, MTLS_TCP), Some(&node.svid("x"))).unwrap());
}
