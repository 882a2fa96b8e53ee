//! Ports in `tls` mode, and the versions, cipher suites and ALPN protocols that each kind of port negotiates.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_identity::{DevCa, IssuedCertificate};
use nova_proto::ids::SpiffeId;
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, TlsClient, assert_all_fields, client_config, client_config_with_versions,
    has_fields, issue_cert, wait_until,
};
use rustls::HandshakeKind;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::version::{TLS12, TLS13};
use serde_json::json;

const EDGE_PORT: u16 = 9443;
const SVID_PORT: u16 = 9444;
const TCP_PORT: u16 = 9445;
const MTLS12_PORT: u16 = 9446;
const ORDER_REQUEST: &str = "GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";
const RULES: &str = "
  - {id: outside-to-edge, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: edge}, http: {methods: [GET], paths: ['/v1/**']}}
  - {id: outside-to-own, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: own}, http: {methods: [GET], paths: ['/v1/**']}}
  - {id: outside-to-bytes, tenant: t, from: {cidr: NET.96/28}, to: {workload: service-a, port: bytes}}
  - {id: x-to-old, tenant: t, from: {workload: x}, to: {workload: service-a, port: old}, http: {methods: [GET], paths: ['/v1/**']}}
";
const CERTIFICATE_CONFIG: &str =
    "[[certificates]]\nname = \"edge\"\nchain = \"edge/tls.crt\"\nkey = \"edge/tls.key\"\n";

fn plan() -> NodeOptions {
    let plan = NodeOptions::default()
        .with_port("{name: edge, port: 9443, target_port: 18080, mode: tls, protocol: http, certificate: edge}")
        .with_port(
            "{name: own, port: 9444, target_port: 18080, mode: tls, protocol: http, tls12: true, strip_token: true}",
        )
        .with_port("{name: bytes, port: 9445, target_port: 18080, mode: tls, protocol: tcp}")
        .with_port("{name: old, port: 9446, target_port: 18080, mode: mtls, protocol: http, tls12: true}");
    NodeOptions {
        rules: format!("{}{RULES}", plan.rules),
        sections: CERTIFICATE_CONFIG.to_owned(),
        prepare: |dir, ca| {
            // Mimics a Kubernetes secret mount: the files are symlinks through `..data`, which is swapped on update.
            fs::create_dir(dir.join("edge")).unwrap();
            write_pair(&dir.join("edge/v1"), &issue_edge_certificate(ca), 0o400);
            symlink("v1", dir.join("edge/..data")).unwrap();
            for name in ["tls.crt", "tls.key"] {
                symlink(Path::new("..data").join(name), dir.join("edge").join(name)).unwrap();
            }
        },
        ..plan
    }
}

/// Issues the edge certificate, with the development CA standing in for an internal CA.
fn issue_edge_certificate(ca: &DevCa) -> IssuedCertificate {
    issue_cert(ca, "spiffe://dev.invalid/edge", "edge.test")
}

fn write_pair(dir: &Path, pair: &IssuedCertificate, mode: u32) {
    fs::create_dir_all(dir).unwrap();
    fs::write(dir.join("tls.crt"), pair.chain_pem()).unwrap();
    write_key(&dir.join("tls.key"), pair, mode);
}

fn write_key(path: &Path, pair: &IssuedCertificate, mode: u32) {
    let _ = fs::remove_file(path);
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path).unwrap();
    file.write_all(pair.key_pem().as_bytes()).unwrap();
}

/// Atomically points the mounted secret at `version`.
fn swap_mount(node: &Node, version: &str) {
    let dir = node.dir.path().join("edge");
    symlink(version, dir.join("..tmp")).unwrap();
    fs::rename(dir.join("..tmp"), dir.join("..data")).unwrap();
}

fn presented_certificate(node: &Node) -> Vec<u8> {
    node.connect_mtls(None, EDGE_PORT).unwrap().server_certificate().to_vec()
}

#[test]
fn denies_unlisted_source_before_parsing() {
    let node = Node::start_with(plan());
    let address = node.addr(21, EDGE_PORT);

    // An SVID that is allowed on other ports is ignored here.
    for svid in [None, Some(node.svid("x"))] {
        let mut tls = TlsClient::connect(&node.ip(50), &address, svid.as_ref()).unwrap();
        let _ = tls.write_all(b"this is not even HTTP\r\n\r\n");
        assert!(tls.read_response().is_err());
    }

    let denials = node.expect_records(2, &[("direction", "ingress"), ("verdict", "deny")]);
    assert_all_fields(&denials, &[("kind", "connection"), ("reason", "no_grant")]);
    assert!(denials.iter().all(|record| record["peer"].is_null() && record["input"]["peer"].is_null()), "{denials:#?}");
    assert!(node.app_requests().is_empty());
}

#[test]
fn identifies_client_by_address_only() {
    let node = Node::start_with(plan());
    let x = node.svid("x");
    let mut tls = node.connect_mtls(Some(&x), EDGE_PORT).unwrap();
    let spoofed =
        ORDER_REQUEST.replace("\r\n\r\n", "\r\nX-Forwarded-Client-Cert: URI=spiffe://dev.invalid/t/t/w/x\r\n\r\n");
    assert_eq!(tls.round_trip(spoofed).status, 200);
    assert_eq!(tls.round_trip(ORDER_REQUEST.replace("GET", "POST")).status, 403);
    assert_eq!(tls.conn().alpn_protocol(), None, "the client offered no ALPN protocol");
    drop(tls);
    let received = node.app_requests();
    assert_eq!(received.len(), 1);
    assert!(!received[0].to_ascii_lowercase().contains("x-forwarded-client-cert"), "{}", received[0]);
    assert!(received[0].to_ascii_lowercase().contains(&format!("x-forwarded-for: {}", node.ip(99))), "{}", received[0]);
    let allowed = node.expect_record(&[("kind", "request"), ("verdict", "allow")]);
    assert!(has_fields(&allowed, &[("rule", "outside-to-edge")]) && allowed["peer"].is_null(), "{allowed}");

    let mut opaque = node.connect_mtls(None, TCP_PORT).unwrap();
    assert_eq!(opaque.round_trip(ORDER_REQUEST).status, 200);
}

#[test]
fn strips_bearer_token_when_configured() {
    let node = Node::start_with(plan());
    let with_token =
        ORDER_REQUEST.replace("\r\n\r\n", "\r\nAuthorization: Bearer client-token\r\nX-Fine: fine\r\n\r\n");
    assert_eq!(node.connect_mtls(None, SVID_PORT).unwrap().round_trip(&with_token).status, 200);
    assert_eq!(node.connect_mtls(None, EDGE_PORT).unwrap().round_trip(&with_token).status, 200);

    let received = node.app_requests();
    assert!(!received[0].contains("client-token") && received[0].contains("fine"), "{}", received[0]);
    assert!(received[1].contains("client-token"), "{}", received[1]);
}

#[test]
fn presents_named_certificate_or_svid() {
    let node = Node::start_with(plan());
    let named = CertificateDer::from_pem_file(node.dir.path().join("edge/tls.crt")).unwrap().to_vec();
    assert_eq!(presented_certificate(&node), named);
    let tls_certificate = node.connect_mtls(None, SVID_PORT).unwrap().server_certificate();
    let mtls_certificate = node.connect_https().server_certificate();
    assert_eq!(tls_certificate, mtls_certificate, "both ports should present the SVID");
    assert_ne!(tls_certificate.to_vec(), named);
}

#[test]
fn keeps_old_pair_when_new_one_is_invalid() {
    let node = Node::start_with(plan());
    let original = presented_certificate(&node);
    let dir = node.dir.path().join("edge");
    let new = issue_edge_certificate(&node.ca);

    // A certificate without its key.
    fs::create_dir(dir.join("v2")).unwrap();
    fs::write(dir.join("v2/tls.crt"), new.chain_pem()).unwrap();
    swap_mount(&node, "v2");
    node.wait_for_warning("tls.key");
    assert_eq!(presented_certificate(&node), original);

    // The matching key, but world-readable.
    write_key(&dir.join("v2/tls.key"), &new, 0o644);
    node.wait_for_warning("0644");
    assert_eq!(presented_certificate(&node), original);

    // A key that does not match the certificate.
    write_key(&dir.join("v2/tls.key"), &issue_edge_certificate(&node.ca), 0o400);
    node.wait_for_warning("do not match");
    assert_eq!(presented_certificate(&node), original);

    write_key(&dir.join("v2/tls.key"), &new, 0o600);
    wait_until("the new pair is active", || presented_certificate(&node) == new.chain[0].to_vec());
    wait_until("the warning is cleared", || !node.warnings().contains("certificate edge"));
}

#[test]
fn activates_certificate_at_not_before() {
    let node = Node::start_with(plan());
    let original = presented_certificate(&node);
    let start = SystemTime::now() + Duration::from_secs(4);
    let id = SpiffeId::new("spiffe://dev.invalid/edge").unwrap();
    let not_yet_valid = node.ca.issue_between(&id, "edge.test", start, start + Duration::from_secs(3600)).unwrap();
    write_pair(&node.dir.path().join("edge/v2"), &not_yet_valid, 0o400);
    swap_mount(&node, "v2");
    wait_until("the new certificate is active", || presented_certificate(&node) != original);
    assert_eq!(presented_certificate(&node), not_yet_valid.chain[0].to_vec());

    // Certificate validity has a resolution of one second.
    assert!(SystemTime::now() + Duration::from_secs(1) >= start);
}

#[test]
fn reloads_swapped_secret_mount() {
    let node = Node::start_with(plan());
    let mut established = node.connect_mtls(None, EDGE_PORT).unwrap();
    assert_eq!(established.round_trip(ORDER_REQUEST).status, 200);

    let new = issue_edge_certificate(&node.ca);
    write_pair(&node.dir.path().join("edge/v2"), &new, 0o400);
    swap_mount(&node, "v2");
    wait_until("the new pair is active", || presented_certificate(&node) == new.chain[0].to_vec());
    assert_eq!(established.round_trip(ORDER_REQUEST).status, 200, "established connections are unaffected");
}

#[test]
fn fails_to_bind_with_unknown_certificate() {
    let node = Node::start_with(plan());
    node.edit_endpoint("service-a", json!({"ports": {"edge": {"certificate": "gone"}}}));
    let row = node.wait_for_endpoint("service-a", |row| row.to_string().contains("gone"));
    assert_eq!(row["reason"], "bind_failed", "{row}");
}

#[test]
fn limits_versions_and_cipher_suites() {
    let node = Node::start_with(plan());
    let negotiate = |port: u16, versions: &[u16], suites: &[u16]| send_client_hello(&node, port, versions, suites);
    let accepted = |version, suite| HelloOutcome::ServerHello { version, suite };
    let protocol_version = HelloOutcome::Alert(70);
    let handshake_failure = HelloOutcome::Alert(40);

    for port in [EDGE_PORT, HTTPS_PORT, TCP_PORT] {
        assert_eq!(negotiate(port, &[0x0303], &[0xc02b, 0xc02c, 0xcca9]), protocol_version, "1.2 on {port}");
        assert_eq!(negotiate(port, &[0x0302, 0x0301], &[0xc02b, 0xc00a]), protocol_version, "1.1 on {port}");
    }

    for port in [SVID_PORT, MTLS12_PORT] {
        assert_eq!(negotiate(port, &[0x0302], &[0xc00a, 0xc009]), protocol_version, "1.1 on {port}");
        assert_eq!(negotiate(port, &[0x0301], &[0xc00a, 0xc009]), protocol_version, "1.0 on {port}");

        // CBC, static RSA, DHE, 3DES, RC4, NULL, anonymous, export, CCM.
        for suite in
            [0xc009, 0xc00a, 0xc023, 0xc024, 0x009c, 0x002f, 0x009e, 0x000a, 0x0005, 0xc006, 0xc018, 0x0003, 0xc0ac]
        {
            assert_eq!(negotiate(port, &[0x0303], &[suite]), handshake_failure, "{suite:04x} on {port}");
        }

        for suite in [0xc02b, 0xc02c, 0xcca9] {
            assert_eq!(negotiate(port, &[0x0303], &[suite]), accepted(0x0303, suite), "on {port}");
        }

        let preferred = negotiate(port, &[0x0304, 0x0303], &[0xc02b, 0x1301]);
        assert_eq!(preferred, accepted(0x0304, 0x1301), "TLS 1.3 is preferred");
    }

    for port in [EDGE_PORT, SVID_PORT, HTTPS_PORT, TCP_PORT] {
        assert_eq!(negotiate(port, &[0x0304], &[0x1304, 0x1305]), handshake_failure, "CCM on {port}");
        for suite in [0x1301, 0x1302, 0x1303] {
            assert_eq!(negotiate(port, &[0x0304], &[suite]), accepted(0x0304, suite), "on {port}");
        }
    }
}

#[test]
fn never_resumes_sessions() {
    let node = Node::start_with(plan());
    for (port, version) in [(EDGE_PORT, &TLS13), (SVID_PORT, &TLS12), (SVID_PORT, &TLS13)] {
        // Share one configuration, and with it the client's session cache, between both connections.
        let config = client_config_with_versions(None, &[version]);
        for _ in 0..2 {
            let tcp = node.connect_tcp(port).unwrap();
            let mut tls = TlsClient::handshake(tcp, Arc::clone(&config), "service-a.t.nova").unwrap();
            assert_eq!(tls.round_trip(ORDER_REQUEST).status, 200);
            assert_eq!(tls.conn().handshake_kind(), Some(HandshakeKind::Full), "{port} {version:?}");
            assert_eq!(tls.conn().tls13_tickets_received(), 0, "{port} {version:?}");
        }
    }
}

#[test]
fn negotiates_alpn_by_port_protocol() {
    let node = Node::start_with(plan());
    let alpn = |port: u16, offered: &[&str]| {
        let mut config = rustls::ClientConfig::clone(&client_config(None));
        config.alpn_protocols = offered.iter().map(|name| name.as_bytes().to_vec()).collect();
        let tcp = node.connect_tcp(port).unwrap();
        TlsClient::handshake(tcp, Arc::new(config), "service-a.t.nova").ok()?.alpn()
    };
    assert_eq!(alpn(EDGE_PORT, &["http/1.1"]).as_deref(), Some("http/1.1"));
    assert_eq!(alpn(EDGE_PORT, &["smtp", "ftp"]), None);

    for (offered, expected) in [
        (&["postgresql"][..], "postgresql"),
        (&["mqtt"], "mqtt"),
        (&["h2"], "h2"),
        (&["http/1.1"], "http/1.1"),
        (&["x-own/2", "x-own/1"], "x-own/2"),
        (&["grpc-exp", "h2"], "grpc-exp"),
        // Such a client also works without ALPN, in which case it speaks HTTP/1.1.
        (&["h2", "http/1.1"], "http/1.1"),
    ] {
        assert_eq!(alpn(TCP_PORT, offered).as_deref(), Some(expected), "{offered:?}");
    }

    assert_eq!(alpn(TCP_PORT, &[]), None);
}

#[test]
fn requires_client_cert_on_tls12_and_tls13() {
    let node = Node::start_with(plan());
    for version in [&TLS12, &TLS13] {
        let connect = |svid: Option<&IssuedCertificate>| {
            let tcp = node.connect_tcp(MTLS12_PORT).unwrap();
            TlsClient::handshake(tcp, client_config_with_versions(svid, &[version]), "service-a.t.nova")
        };

        let result = connect(None).and_then(|mut tls| tls.try_round_trip(ORDER_REQUEST));
        assert!(result.is_err(), "{version:?}: {result:?}");

        let untrusted = issue_cert(&DevCa::generate().unwrap(), "spiffe://dev.invalid/t/t/w/x", "x.t.nova");
        let result = connect(Some(&untrusted)).and_then(|mut tls| tls.try_round_trip(ORDER_REQUEST));
        assert!(result.is_err(), "{version:?}: {result:?}");
        assert_eq!(connect(Some(&node.svid("x"))).unwrap().round_trip(ORDER_REQUEST).status, 200, "{version:?}");
    }

    node.expect_records(2, &[("verdict", "deny"), ("reason", "no_client_cert")]);
    node.expect_records(2, &[("verdict", "deny"), ("reason", "peer_untrusted")]);
    assert_eq!(node.app_requests().len(), 2);
}

/// The server's response to a hand-built ClientHello.
#[derive(Debug, PartialEq, Eq)]
enum HelloOutcome {
    ServerHello { version: u16, suite: u16 },
    Alert(u8),
    Closed,
}

fn send_client_hello(node: &Node, port: u16, versions: &[u16], suites: &[u16]) -> HelloOutcome {
    let mut tcp = node.connect_tcp(port).unwrap();
    tcp.write_all(&client_hello(versions, suites)).unwrap();

    let mut head = [0; 5];
    if tcp.read_exact(&mut head).is_err() {
        return HelloOutcome::Closed;
    }

    let mut record = vec![0; usize::from(u16::from_be_bytes([head[3], head[4]]))];
    tcp.read_exact(&mut record).unwrap();

    match head[0] {
        21 => HelloOutcome::Alert(record[1]),
        22 => parse_server_hello(&record),
        other => panic!("record of type {other}"),
    }
}

fn client_hello(versions: &[u16], suites: &[u16]) -> Vec<u8> {
    let list = |items: &[u16]| items.iter().flat_map(|item| item.to_be_bytes()).collect::<Vec<u8>>();
    let extension = |kind: u16, body: Vec<u8>| [list(&[kind]), u16_prefixed(body)].concat();
    let mut extensions = vec![
        extension(10, u16_prefixed(list(&[0x001d, 0x0017]))),
        extension(11, vec![1, 0]),
        extension(13, u16_prefixed(list(&[0x0403, 0x0503, 0x0804, 0x0807]))),
        extension(35, Vec::new()),
        extension(0xff01, vec![0]),
        extension(45, vec![1, 1]),
    ];

    if versions.contains(&0x0304) {
        let offered = list(versions);
        extensions.push(extension(43, [vec![u8::try_from(offered.len()).unwrap()], offered].concat()));
        // The X25519 base point is a valid public key.
        let mut point = vec![0; 32];
        point[0] = 9;
        extensions.push(extension(51, u16_prefixed([list(&[0x001d]), u16_prefixed(point)].concat())));
    }

    let legacy = versions.iter().copied().max().unwrap().min(0x0303);
    let body = [
        list(&[legacy]),
        vec![0x42; 32],
        vec![0],
        u16_prefixed(list(suites)),
        vec![1, 0],
        u16_prefixed(extensions.concat()),
    ]
    .concat();

    let length = u32::try_from(body.len()).unwrap().to_be_bytes();
    let handshake = [vec![1], length[1..].to_vec(), body].concat();
    [vec![22, 3, 1], u16_prefixed(handshake)].concat()
}

/// Prefixes `body` with its length as a big-endian `u16`.
fn u16_prefixed(body: Vec<u8>) -> Vec<u8> {
    let length = u16::try_from(body.len()).unwrap().to_be_bytes();
    [length.to_vec(), body].concat()
}

fn parse_server_hello(record: &[u8]) -> HelloOutcome {
    assert_eq!(record[0], 2, "ServerHello");
    let body = &record[4..];
    let legacy = u16::from_be_bytes([body[0], body[1]]);
    let session_id_len = usize::from(body[34]);
    let offset = 35 + session_id_len;
    let suite = u16::from_be_bytes([body[offset], body[offset + 1]]);
    let end = u32::from_be_bytes([0, record[1], record[2], record[3]]) as usize;

    let mut rest = body.get(offset + 5..end).unwrap_or_default();
    let mut version = legacy;
    while let [k1, k2, l1, l2, tail @ ..] = rest {
        let kind = u16::from_be_bytes([*k1, *k2]);
        let length = usize::from(u16::from_be_bytes([*l1, *l2]));
        assert_ne!(kind, 35, "server offered a session ticket");
        if kind == 43 {
            version = u16::from_be_bytes([tail[0], tail[1]]);
        }
        rest = &tail[length..];
    }

    if version == 0x0303 {
        assert_eq!(session_id_len, 0, "server assigned a resumable session ID");
    }

    HelloOutcome::ServerHello { version, suite }
}
