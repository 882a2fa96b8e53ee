//! Workload identity: a guest is identified by its socket, never by its own claims. Also covers file-based SVIDs.

mod dedicated;
mod distrust;
mod peers;
pub(crate) mod secrecy;
mod spire;
pub(crate) mod status;

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use nova_identity::{DevCa, IssuedCertificate};
use nova_testkit::node::svids;
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, RULES, TIMEOUT, TlsClient, assert_fields, boot_token, encode_hello,
    guest_socket, has_fields, read_response, wait_until, yaml_patch,
};
use serde_json::json;

#[test]
fn ignores_identity_claimed_by_guest() {
    let node = Node::start();
    // Only b may call port 8080 now, but x tries to.
    node.publish(&yaml_patch::edit_rule(RULES, "x-to-plain", json!({"to": {"port": 8081}})));
    let upstream = node.plain_upstream();
    let claims = "X-Forwarded-Client-Cert: URI=spiffe://dev.invalid/t/t/w/b\r\nX-Forwarded-For: NET.31\r\nForwarded: for=b\r\n\
        X-Nova-Workload: b\r\nX-Spiffe-Id: spiffe://dev.invalid/t/t/w/b\r\nProxy-Authorization: Basic Yjpi\r\nFrom: b\r\n";
    let mut link = node.connect_proxy(POD_X);
    link.send(node.template(&format!("GET http://plain.test:8080/ HTTP/1.1\r\nHost: b.t.nova\r\n{claims}\r\n")));
    assert_eq!(read_response(&mut link).unwrap().status, 403);

    drop(link);

    // SOCKS5 offering only username/password authentication, which is unsupported.
    let mut link = node.connect_proxy(POD_X);
    link.send([5, 1, 2]);
    let mut method_reply = [0; 2];
    link.read_exact(&mut method_reply).unwrap();
    assert_eq!(method_reply, [5, 0xff]);

    // Offered both methods, the proxy selects no authentication. Credentials sent anyway are an invalid request.
    let mut link = node.connect_proxy(POD_X);
    link.send([5, 2, 0, 2]);
    link.read_exact(&mut method_reply).unwrap();
    assert_eq!(method_reply, [5, 0]);

    link.send(b"\x01\x01b\x01b");
    link.wait_closed();

    // The hello target can only name one of the endpoint's own dependencies.
    let mut link = node.guest(POD_X).dial(2, boot_token(POD_X), "plain.test:8080");
    assert!(link.is_closed());

    // Hello kinds that only the supervisor sends, and a hello with b's name where no target is allowed.
    for bytes in [
        encode_hello(16, false, boot_token(POD_X), "8080"),
        encode_hello(1, false, boot_token(POD_X), "b"),
        encode_hello(17, false, boot_token(POD_X), "b.sock"),
    ] {
        let mut stream = node.guest(POD_X).connect();
        stream.write_all(&bytes).unwrap();
        assert!(matches!(stream.read(&mut [0; 8]), Ok(0) | Err(_)));
    }

    drop(link);
    assert_eq!(upstream.accepted(), 0);

    node.wait_idle(&["x"]);
    node.expect_records(3, &[("reason", "bad_hello")]);
    let egress: Vec<_> = node.audit_records().into_iter().filter(|record| record["direction"] == "egress").collect();
    assert!(egress.iter().all(|record| record["workload"] == "x" && record["pod_uid"] == "pod-x"), "{egress:#?}");
}

#[test]
fn rejects_wrong_boot_token() {
    let node = Node::start();
    let upstream = node.plain_upstream();

    // Connect as A so that the supervisor has seen the first token in use by its owner.
    let _owner = node.connect_proxy(POD_A);
    for wrong_token in [boot_token(POD_A), [0; 16], [0xff; 16]] {
        let mut link = node.guest(POD_X).dial(1, wrong_token, "");
        let _ = link.write_all(b"GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test\r\n\r\n");
        assert!(link.is_closed());
    }

    // A presence connection with a wrong token does not affect the endpoint's state.
    let mut link = node.guest(POD_A).dial(5, boot_token(POD_X), "");
    assert!(link.is_closed());

    node.expect_records(4, &[("kind", "connection"), ("verdict", "deny"), ("reason", "wrong_token")]);
    assert_eq!(upstream.accepted(), 0);
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"));
}

#[test]
#[ignore = "needs root"]
fn rejects_wrong_uid_on_guest_socket() {
    assert!(rustix::process::getuid().is_root(), "this test needs root");
    let node = Node::start();
    let socket = guest_socket(&node.dir, POD_X);
    let bound = socket.with_file_name("v.sock_15001");
    for path in [node.dir.path(), &node.dir.path().join("guests"), &node.dir.path().join("guests").join(POD_X), &bound]
    {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o777)).unwrap();
    }

    let client = std::thread::spawn(move || {
        let unprivileged_uid = rustix::process::Uid::from_raw(65_534);
        rustix::thread::set_thread_res_uid(unprivileged_uid, unprivileged_uid, unprivileged_uid).unwrap();
        let mut stream = std::os::unix::net::UnixStream::connect(bound).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let _ = stream.write_all(&encode_hello(1, false, boot_token(POD_X), ""));
        let _ = stream.write_all(b"GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test\r\n\r\n");
        stream.read(&mut [0; 16]).ok().filter(|read| *read > 0)
    });
    assert_eq!(client.join().unwrap(), None);
    node.expect_record(&[("kind", "connection"), ("verdict", "deny"), ("reason", "wrong_peer")]);
}

/// Returns whether a connection to service-a with x's development SVID fails or is closed.
fn is_rejected(node: &Node) -> bool {
    node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).and_then(|mut tls| tls.read_response()).is_err()
}

/// Opens and ends a presence connection of service-a, as a guest that exits does.
fn lose_presence(node: &Node) {
    let mut presence = node.guest(POD_A).dial(5, boot_token(POD_A), "");
    presence.finish();

    // The supervisor counts a connection before it reads the hello, but closes its own side only afterwards.
    presence.wait_closed();
}

#[test]
fn rebinds_socket_for_next_generation() {
    let node = Node::start();
    lose_presence(&node);
    wait_until("the endpoint is suspended", || node.stage("service-a").as_deref() == Some("waiting"));
    assert!(is_rejected(&node));

    node.edit_endpoint("service-a", json!({"generation": 2}));
    node.wait_serving(&["service-a"]);

    // Dropping the old generation's acceptor must not unlink the new generation's socket.
    let mut link = node.connect_proxy(POD_A);
    assert_eq!(link.round_trip("GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n").status, 403);
    assert_eq!(node.connect_https().round_trip(ORDER).status, 200);
}

#[test]
fn resumes_only_when_relay_reconnects() {
    let node = Node::start();
    lose_presence(&node);
    let is_suspended =
        || node.endpoint("service-a").is_some_and(|row| row["stage"] == "waiting" && row["reason"] == "presence_lost");
    wait_until("the endpoint is suspended", is_suspended);
    wait_until("the loss is logged", || node.warnings().contains("presence_lost"));

    // Neither a token from an earlier boot nor an app request without the relay resumes the endpoint.
    assert!(node.guest(POD_A).dial(5, boot_token(POD_X), "").is_closed());
    let mut link = node.connect_proxy(POD_A);
    let _ = link.write_all(b"GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n");
    assert!(link.is_closed());
    assert!(is_suspended());

    let _new_presence = node.guest(POD_A).dial(5, boot_token(POD_A), "");
    node.wait_serving(&["service-a"]);
    let x = node.svid("x");
    assert_eq!(node.connect_mtls(Some(&x), HTTPS_PORT).unwrap().round_trip(ORDER).status, 200);
}

#[test]
fn suspends_when_muxer_dies_before_presence() {
    let node = Node::start();
    for (pod, workload) in [(POD_A, "service-a"), (POD_X, "x")] {
        let socket = guest_socket(&node.dir, pod);
        std::fs::remove_file(&socket).unwrap();
        // Leave a stale socket file behind, as a killed muxer does.
        drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
        node.wait_for_endpoint(workload, |row| row["stage"] == "waiting" && row["reason"] == "presence_lost");
    }

    assert!(is_rejected(&node));
}

const ORDER: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n";

#[test]
fn defaults_to_node_trust_domain() {
    let node = Node::start_with(svids::node_config());
    // The request passes both the egress and the ingress check.
    let mut link = node.connect_proxy(POD_X);
    link.send("GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova:8443\r\n\r\n");
    assert_eq!(read_response(&mut link).unwrap().status, 200);

    let record = node.expect_record(&[("kind", "request"), ("direction", "ingress")]);
    assert_fields(&record, &[("peer", "spiffe://prod.test/t/t/w/x"), ("rule", "x-to-a")]);

    // An SVID in the placeholder trust domain is not accepted.
    assert!(is_rejected(&node));
}

/// Starts a node with file-based SVIDs and a short health check interval.
fn node_with_svid_files() -> Node {
    let plan = svids::node_config();
    let fast_health = json!({"ports": {"https": {"health": {"interval_ms": 100}}}});
    let change = json!({"trust_domain": "prod.test", "endpoints": {"service-a": fast_health, "b": fast_health}});
    Node::start_with(NodeOptions { endpoints: yaml_patch::edit(&plan.endpoints, change), ..plan })
}

/// Returns the certificate that the workload at `NET.<octet>` presents to the client.
fn server_certificate(node: &Node, octet: u8, client_cert: &IssuedCertificate) -> Option<Vec<u8>> {
    let address = node.addr(octet, HTTPS_PORT);
    TlsClient::connect(&node.ip(99), &address, Some(client_cert)).ok().map(|tls| tls.server_certificate().to_vec())
}

type CorruptFn = fn(&Path, &DevCa);

/// Ways to corrupt b's certificate and key, each with the expected diagnostic.
///
/// No intermediate state is a valid pair, since the supervisor would load it.
const INVALID_PAIRS: [(&str, CorruptFn); 11] = [
    ("b.t.crt contains no usable certificate", |dir, ca| {
        let text = svids::issue_for(ca, "b").chain_pem();
        svids::write_file(dir, "b.t.crt", &text.as_bytes()[..text.len() / 2]);
    }),
    ("no 'BEGIN CERTIFICATE' section", |dir, _| svids::write_file(dir, "b.t.crt", b"")),
    ("b.t.crt is not a regular file", |dir, _| {
        std::fs::remove_file(dir.join("svids/b.t.crt")).unwrap();
        std::fs::create_dir(dir.join("svids/b.t.crt")).unwrap();
    }),
    ("is for spiffe://prod.test/t/t/w/x, not", |dir, ca| svids::write_pair(dir, "b", &svids::issue_for(ca, "x"))),
    ("a certificate in the chain has expired", |dir, ca| {
        svids::write_pair(dir, "b", &svids::issue_for_one_hour(ca, "b", SystemTime::now() - 2 * svids::HOUR));
    }),
    ("a certificate in the chain is not valid yet", |dir, ca| {
        svids::write_pair(dir, "b", &svids::issue_for_one_hour(ca, "b", SystemTime::now() + svids::HOUR));
    }),
    ("not signed by a CA", |dir, _| svids::write_pair(dir, "b", &svids::issue_for(&DevCa::generate().unwrap(), "b"))),
    ("key and certificate do not match", |dir, ca| {
        svids::write_file(dir, "b.t.key", svids::issue_for(ca, "b").key_pem().as_bytes());
        svids::write_file(dir, "b.t.crt", svids::issue_for(ca, "b").chain_pem().as_bytes());
    }),
    ("b.t.key contains no usable private key", |dir, _| {
        svids::write_file(dir, "b.t.key", b"-----BEGIN PRIVATE KEY-----\nMIG")
    }),
    ("b.t.key has mode 0644", |dir, ca| {
        let issued = svids::issue_for(ca, "b");
        let key = dir.join("svids/b.t.key");
        svids::write_file(dir, "b.t.key", issued.key_pem().as_bytes());
        std::fs::set_permissions(key, std::fs::Permissions::from_mode(0o644)).unwrap();
        svids::write_file(dir, "b.t.crt", issued.chain_pem().as_bytes());
    }),
    ("cannot read", |dir, _| {
        std::fs::remove_file(dir.join("svids/b.t.crt")).unwrap();
        std::fs::remove_file(dir.join("svids/b.t.key")).unwrap();
    }),
];

#[test]
fn invalid_svid_does_not_block_other_reloads() {
    let node = node_with_svid_files();
    let dir = node.dir.path();

    let x = svids::issue_for(&node.ca, "x");
    let original_cert = server_certificate(&node, 31, &x).unwrap();
    for (expected, corrupt) in INVALID_PAIRS {
        corrupt(dir, &node.ca);
        let renewed = svids::issue_for(&node.ca, "service-a");
        svids::write_pair(dir, "service-a", &renewed);
        wait_until(expected, || server_certificate(&node, 21, &x).as_deref() == Some(renewed.chain[0].as_ref()));
        node.wait_for_endpoint("b", |row| {
            row["reason"] == "svid_not_renewed" && row["message"].to_string().contains(expected)
        });
        assert_eq!(node.stage("b").as_deref(), Some("serving"), "{expected}");
        assert!(node.warnings().contains(expected), "{}", node.warnings());
        assert_eq!(
            server_certificate(&node, 31, &x).as_ref(),
            Some(&original_cert),
            "{expected}: previous SVID should stay in use"
        );
    }

    let other_ca = DevCa::generate().unwrap();
    let caller = svids::issue_for(&other_ca, "x");
    let send_request = || node.try_ingress(&caller, ORDER);
    assert!(send_request().is_err(), "the new CA is not trusted yet");

    let both_cas = node.ca.certificate_pem() + &other_ca.certificate_pem();
    svids::write_file(dir, "bundle.pem", both_cas.as_bytes());
    wait_until("clients of the new CA are accepted", || send_request().is_ok_and(|response| response.status == 200));

    // b's SVID is reloaded as soon as it is valid again.
    let renewed = svids::issue_for(&node.ca, "b");
    svids::write_pair(dir, "b", &renewed);
    wait_until("the SVID is renewed", || {
        server_certificate(&node, 31, &x).as_deref() == Some(renewed.chain[0].as_ref())
    });
    node.wait_for_endpoint("b", |row| row["reason"] == "");
    assert!(!node.warnings().contains("b.t."), "{}", node.warnings());
}

#[test]
fn loads_future_svid_once_valid() {
    let node = node_with_svid_files();
    let x = svids::issue_for(&node.ca, "x");
    let start = SystemTime::now() + Duration::from_secs(4);
    let future_svid = svids::issue_for_one_hour(&node.ca, "b", start);
    svids::write_pair(node.dir.path(), "b", &future_svid);
    wait_until("the new SVID is in use", || {
        server_certificate(&node, 31, &x).as_deref() == Some(future_svid.chain[0].as_ref())
    });

    // Certificate validity has one-second resolution.
    assert!(SystemTime::now() + Duration::from_secs(1) >= start);
}

#[test]
fn reports_svid_expiry_without_ports() {
    let node = Node::start_with(svids::node_config());
    let has_status = |phase: &str, reason: &str| {
        node.endpoint("x").is_some_and(|row| has_fields(&row, &[("phase", phase), ("reason", reason)]))
    };
    wait_until("the endpoint is serving", || has_status("SERVING", ""));
    let expiring = svids::issue_for_one_hour(&node.ca, "x", SystemTime::now() + Duration::from_secs(6) - svids::HOUR);
    svids::write_pair(node.dir.path(), "x", &expiring);
    wait_until("the SVID expires", || has_status("UNHEALTHY", "svid_expired"));
    svids::write_pair(node.dir.path(), "x", &svids::issue_for(&node.ca, "x"));
    wait_until("the endpoint recovers", || has_status("SERVING", ""));
}

#[test]
fn missing_svid_does_not_block_startup() {
    let plan = svids::node_config().edit_rule("b-to-plain", json!({"from": {"workload": "late"}}));
    let late = json!({"trust_domain": "prod.test", "endpoints": {"b": {"workload_id": "late"}}});
    let node = Node::start_with(NodeOptions { endpoints: yaml_patch::edit(&plan.endpoints, late), ..plan });
    node.wait_for_warning("late.t.crt");
    let row = node.endpoint("late").unwrap();
    assert_fields(&row, &[("phase", "WAITING"), ("stage", "waiting")]);
    assert!(row["message"].to_string().contains("late.t.crt"), "{row}");

    svids::write_pair(node.dir.path(), "late", &svids::issue_for(&node.ca, "late"));
    node.wait_serving(&["late"]);
}
