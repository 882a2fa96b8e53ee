//! Whatever a guest says of itself, it is decided as the endpoint of its socket.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use nova_proto::ids::SpiffeId;
use nova_supervisor::identity::{DevCa, Issued};
use nova_testkit::{A, Node, Plan, RULES, Tls, Upstream, X, hello, is, read_answer, rows, svids, token, until};
use serde_json::json;

#[test]
fn a_guest_that_claims_to_be_another_workload_is_decided_as_itself() {
    let node = Node::start();
    // Only b may call port 8080 now; x asks for it.
    node.publish(&rows::edit_rule(RULES, "x-to-plain", json!({"to": {"port": 8081}})));
    let upstream = Upstream::http(&format!("{}:8080", node.ip(80)));
    let claims = "X-Forwarded-Client-Cert: URI=spiffe://dev.invalid/t/t/w/b\r\nX-Forwarded-For: NET.31\r\nForwarded: for=b\r\n\
        X-Nova-Workload: b\r\nX-Spiffe-Id: spiffe://dev.invalid/t/t/w/b\r\nProxy-Authorization: Basic Yjpi\r\nFrom: b\r\n";
    let mut link = node.proxy(X);
    link.send(node.text(&format!("GET http://plain.test:8080/ HTTP/1.1\r\nHost: b.t.nova\r\n{claims}\r\n")));
    assert_eq!(read_answer(&mut link).expect("an answer").status, 403);
    drop(link);
    // SOCKS5 with user and password on offer, and nothing else: there is no user here.
    let mut link = node.proxy(X);
    link.send([5, 1, 2]);
    let mut chosen = [0; 2];
    link.read_exact(&mut chosen).expect("a choice");
    assert_eq!(chosen, [5, 0xff]);
    // Both on offer: the user is not asked for; a user sent all the same is not a request.
    let mut link = node.proxy(X);
    link.send([5, 2, 0, 2]);
    link.read_exact(&mut chosen).expect("a choice");
    assert_eq!(chosen, [5, 0]);
    link.send(b"\x01\x01b\x01b");
    link.wait_closed();
    // A target in the hello is for dependencies, and those are the endpoint's own.
    let mut link = node.guest(X).dial(2, token(X), "plain.test:8080");
    assert!(link.is_closed());
    // A hello of a kind that only the supervisor sends, and one with b's name where none belongs.
    for bytes in
        [hello(16, false, token(X), "8080"), hello(1, false, token(X), "b"), hello(17, false, token(X), "b.sock")]
    {
        let mut stream = node.guest(X).connect();
        stream.write_all(&bytes).expect("sent");
        assert!(matches!(stream.read(&mut [0; 8]), Ok(0) | Err(_)));
    }
    drop(link);
    assert_eq!(upstream.accepted(), 0);
    until("everything is recorded", || node.open("x") == 0);
    node.audited(3, |line| is(line, &[("reason", "bad_hello")]));
    let egress: Vec<_> = node.audit().into_iter().filter(|line| line["direction"] == "egress").collect();
    assert!(egress.iter().all(|line| line["workload"] == "x" && line["pod_uid"] == "pod-x"), "{egress:#?}");
}

#[test]
fn a_token_of_another_boot_or_guest_is_refused_and_recorded() {
    let node = Node::start();
    let upstream = Upstream::http(&format!("{}:8080", node.ip(80)));
    // Whose token the first one is, is known by its own connections.
    let _owner = node.proxy(A);
    for wrong in [token(A), [0; 16], [0xff; 16]] {
        let mut link = node.guest(X).dial(1, wrong, "");
        let _ = link.write_all(b"GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test\r\n\r\n");
        assert!(link.is_closed());
    }
    // Presence with a wrong token neither holds nor ends anything.
    let mut link = node.guest(A).dial(5, token(X), "");
    assert!(link.is_closed());
    node.audited(4, |line| is(line, &[("kind", "connection"), ("verdict", "deny"), ("reason", "wrong_token")]));
    assert_eq!(upstream.accepted(), 0);
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"));
}

#[test]
#[ignore = "root: needs root"]
fn another_uid_at_the_guests_socket_is_refused() {
    assert!(rustix::process::getuid().is_root(), "this test needs root");
    let node = Node::start();
    let socket = nova_testkit::socket_of(&node.dir, X);
    let bound = socket.with_file_name("v.sock_15001");
    for path in [node.dir.path(), &node.dir.path().join("guests"), &node.dir.path().join("guests").join(X), &bound] {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o777)).expect("ours");
    }
    let answer = std::thread::spawn(move || {
        let nobody = rustix::process::Uid::from_raw(65_534);
        rustix::thread::set_thread_res_uid(nobody, nobody, nobody).expect("this thread only");
        let mut stream = std::os::unix::net::UnixStream::connect(bound).expect("the path is open to all");
        stream.set_read_timeout(Some(nova_testkit::PATIENCE)).expect("set");
        let _ = stream.write_all(&hello(1, false, token(X), ""));
        let _ = stream.write_all(b"GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test\r\n\r\n");
        stream.read(&mut [0; 16]).ok().filter(|read| *read > 0)
    });
    assert_eq!(answer.join().expect("no panic"), None);
    node.audited_once(|line| is(line, &[("kind", "connection"), ("verdict", "deny"), ("reason", "wrong_peer")]));
}

#[test]
fn a_lost_guest_is_suspended_and_its_next_generation_gets_a_socket_of_its_own() {
    let node = Node::start();
    let mut presence = node.guest(A).dial(5, token(A), "");
    until("presence is held", || node.open("service-a") >= 1);
    presence.finish();
    drop(presence);
    until("the endpoint is suspended", || node.stage("service-a").as_deref() == Some("waiting"));
    assert!(node.call(Some(&node.svid("x")), nova_testkit::HTTPS).and_then(|mut tls| tls.answer()).is_err());
    node.edit_endpoint("service-a", json!({"generation": 2}));
    node.wait_serving(&["service-a"]);
    // The old generation's acceptor must not have taken the new one's socket with it.
    let mut link = node.proxy(A);
    link.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n");
    assert_eq!(read_answer(&mut link).expect("an answer").status, 403);
    let answer = node
        .call(Some(&node.svid("x")), nova_testkit::HTTPS)
        .expect("connected")
        .ask("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n");
    assert_eq!(answer.status, 200);
}

#[test]
fn a_lost_guest_whose_relay_is_back_serves_again_and_nobody_else_brings_it_back() {
    let node = Node::start();
    let mut presence = node.guest(A).dial(5, token(A), "");
    until("presence is held", || node.open("service-a") >= 1);
    presence.finish();
    drop(presence);
    let waits =
        || node.endpoint("service-a").is_some_and(|row| row["stage"] == "waiting" && row["reason"] == "presence_lost");
    until("the endpoint is suspended", waits);
    assert!(node.warnings().contains("presence_lost"), "{}", node.warnings());
    // An earlier boot, and an app that asks before its relay is there.
    assert!(node.guest(A).dial(5, token(X), "").is_closed());
    let mut link = node.proxy(A);
    let _ = link.write_all(b"GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n");
    assert!(link.is_closed());
    assert!(waits());
    let _back = node.guest(A).dial(5, token(A), "");
    node.wait_serving(&["service-a"]);
    let x = node.svid("x");
    assert_eq!(node.call(Some(&x), nova_testkit::HTTPS).expect("connected").ask(ORDER).status, 200);
}

#[test]
fn a_muxer_that_ends_before_its_presence_is_there_is_a_lost_guest() {
    let node = Node::start();
    for (pod, workload) in [(A, "service-a"), (X, "x")] {
        let socket = nova_testkit::socket_of(&node.dir, pod);
        std::fs::remove_file(&socket).expect("the muxer's");
        // What a killed one leaves: a path on which nobody listens.
        drop(std::os::unix::net::UnixListener::bind(&socket).expect("bound"));
        until("the endpoint is suspended", || {
            node.endpoint(workload).is_some_and(|row| row["stage"] == "waiting" && row["reason"] == "presence_lost")
        });
    }
    assert!(node.call(Some(&node.svid("x")), nova_testkit::HTTPS).and_then(|mut tls| tls.answer()).is_err());
}

const ORDER: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n";

#[test]
fn endpoints_that_name_no_trust_domain_are_served_in_that_of_the_node() {
    let node = Node::with(svids::plan());
    // Out through one check and in through the other.
    let mut link = node.proxy(X);
    link.send("GET http://service-a.t.nova:8443/v1/orders/1 HTTP/1.1\r\nHost: service-a.t.nova:8443\r\n\r\n");
    assert_eq!(read_answer(&mut link).expect("an answer").status, 200);
    let line = node.audited_once(|line| is(line, &[("kind", "request"), ("direction", "ingress")]));
    assert!(is(&line, &[("peer", "spiffe://prod.test/t/t/w/x"), ("rule", "x-to-a")]), "{line}");
    // The name that stood for it is nobody's.
    assert!(node.call(Some(&node.svid("x")), nova_testkit::HTTPS).and_then(|mut tls| tls.answer()).is_err());
}

/// SVIDs as files, and apps that are looked at often.
fn with_files() -> Node {
    let plan = svids::plan();
    let often = json!({"ports": {"https": {"health": {"interval_ms": 100}}}});
    let change = json!({"trust_domain": "prod.test", "endpoints": {"service-a": often, "b": often}});
    Node::with(Plan { endpoints: rows::edit(&plan.endpoints, change), ..plan })
}

/// What the workload at `NET.n` presents to `who`.
fn presented(node: &Node, n: u8, who: &Issued) -> Option<Vec<u8>> {
    let address = format!("{}:{}", node.ip(n), nova_testkit::HTTPS);
    Tls::connect(&node.ip(99), &address, Some(who)).ok().map(|tls| tls.server_certificate().to_vec())
}

/// An SVID of b that is valid for an hour from `start` on.
fn valid_from(ca: &DevCa, start: SystemTime) -> Issued {
    valid_for_an_hour(ca, "b", start)
}

fn valid_for_an_hour(ca: &DevCa, workload: &str, start: SystemTime) -> Issued {
    let id = SpiffeId::new(format!("spiffe://prod.test/t/t/w/{workload}")).expect("an id");
    ca.issue_between(&id, &format!("{workload}.t.nova"), start, start + svids::HOUR).expect("issued")
}

type Spoil = fn(&Path, &DevCa);

/// What can be wrong with a pair, and what is said of it. At no moment is there a good one, which would be taken.
const SPOILT: [(&str, Spoil); 11] = [
    ("b.t.crt holds no usable certificate", |dir, ca| {
        let text = svids::of(ca, "b").chain_pem();
        svids::put_file(dir, "b.t.crt", &text.as_bytes()[..text.len() / 2]);
    }),
    ("no 'BEGIN CERTIFICATE' section", |dir, _| svids::put_file(dir, "b.t.crt", b"")),
    ("b.t.crt is not a regular file", |dir, _| {
        std::fs::remove_file(dir.join("svids/b.t.crt")).expect("there");
        std::fs::create_dir(dir.join("svids/b.t.crt")).expect("made");
    }),
    ("is for spiffe://prod.test/t/t/w/x and not", |dir, ca| svids::put(dir, "b", &svids::of(ca, "x"))),
    ("a certificate of the chain has expired", |dir, ca| {
        svids::put(dir, "b", &valid_from(ca, SystemTime::now() - 2 * svids::HOUR));
    }),
    ("a certificate of the chain is not valid yet", |dir, ca| {
        svids::put(dir, "b", &valid_from(ca, SystemTime::now() + svids::HOUR));
    }),
    ("not signed by a CA", |dir, _| svids::put(dir, "b", &svids::of(&DevCa::generate().expect("a CA"), "b"))),
    ("key and certificate do not match", |dir, ca| {
        svids::put_file(dir, "b.t.key", svids::of(ca, "b").key_pem().as_bytes());
        svids::put_file(dir, "b.t.crt", svids::of(ca, "b").chain_pem().as_bytes());
    }),
    ("b.t.key holds no usable private key", |dir, _| {
        svids::put_file(dir, "b.t.key", b"-----BEGIN PRIVATE KEY-----\nMIG")
    }),
    ("b.t.key has mode 0644", |dir, ca| {
        let (issued, key) = (svids::of(ca, "b"), dir.join("svids/b.t.key"));
        svids::put_file(dir, "b.t.key", issued.key_pem().as_bytes());
        std::fs::set_permissions(key, std::fs::Permissions::from_mode(0o644)).expect("set");
        svids::put_file(dir, "b.t.crt", issued.chain_pem().as_bytes());
    }),
    ("cannot read", |dir, _| {
        std::fs::remove_file(dir.join("svids/b.t.crt")).expect("there");
        std::fs::remove_file(dir.join("svids/b.t.key")).expect("there");
    }),
];

#[test]
fn a_pair_that_cannot_be_used_is_named_and_holds_up_no_other_and_no_new_ca() {
    let node = with_files();
    let (dir, x) = (node.dir.path(), svids::of(&node.ca, "x"));
    let of_b = presented(&node, 31, &x).expect("it serves");
    for (said, spoil) in SPOILT {
        spoil(dir, &node.ca);
        let renewed = svids::of(&node.ca, "service-a");
        svids::put(dir, "service-a", &renewed);
        until(said, || presented(&node, 21, &x).as_deref() == Some(renewed.chain[0].as_ref()));
        until(said, || {
            let row = node.endpoint("b").expect("a row");
            row["reason"] == "svid_not_renewed" && row["message"].to_string().contains(said)
        });
        assert_eq!(node.stage("b").as_deref(), Some("serving"), "{said}");
        assert!(node.warnings().contains(said), "{}", node.warnings());
        assert_eq!(presented(&node, 31, &x).as_ref(), Some(&of_b), "{said}: the old pair is in force");
    }
    let other = DevCa::generate().expect("a CA");
    let caller = svids::of(&other, "x");
    let ask = || {
        node.call(Some(&caller), nova_testkit::HTTPS)
            .and_then(|mut tls| tls.write_all(ORDER.as_bytes()).and_then(|()| tls.answer()))
    };
    assert!(ask().is_err(), "nobody knows its CA yet");
    svids::put_file(dir, "bundle.pem", format!("{}{}", node.ca.certificate_pem(), other.certificate_pem()).as_bytes());
    until("callers of the new CA are let in", || ask().is_ok_and(|answer| answer.status == 200));
    // The pair itself is taken as soon as it is good.
    let renewed = svids::of(&node.ca, "b");
    svids::put(dir, "b", &renewed);
    until("it is renewed", || presented(&node, 31, &x).as_deref() == Some(renewed.chain[0].as_ref()));
    until("nothing is said any more", || node.endpoint("b").is_some_and(|row| row["reason"] == ""));
    assert!(!node.warnings().contains("b.t."), "{}", node.warnings());
}

#[test]
fn a_pair_that_comes_before_its_time_is_taken_when_that_has_come() {
    let node = with_files();
    let x = svids::of(&node.ca, "x");
    let start = SystemTime::now() + Duration::from_secs(4);
    let early = valid_from(&node.ca, start);
    svids::put(node.dir.path(), "b", &early);
    until("it is in force", || presented(&node, 31, &x).as_deref() == Some(early.chain[0].as_ref()));
    // Certificates tell time in seconds.
    assert!(SystemTime::now() + Duration::from_secs(1) >= start);
}

#[test]
fn an_endpoint_without_ports_says_that_its_svid_has_ended() {
    let node = Node::with(svids::plan());
    let says = |phase: &str, reason: &str| {
        node.endpoint("x").is_some_and(|row| is(&row, &[("phase", phase), ("reason", reason)]))
    };
    until("it serves", || says("SERVING", ""));
    let ending = valid_for_an_hour(&node.ca, "x", SystemTime::now() + Duration::from_secs(6) - svids::HOUR);
    svids::put(node.dir.path(), "x", &ending);
    until("it has ended", || says("UNHEALTHY", "svid_expired"));
    svids::put(node.dir.path(), "x", &svids::of(&node.ca, "x"));
    until("it serves again", || says("SERVING", ""));
}

#[test]
fn a_pair_that_cannot_be_used_at_the_start_is_named_and_the_others_serve() {
    let plan = svids::plan().edit_rule("b-to-plain", json!({"from": {"workload": "late"}}));
    let late = json!({"trust_domain": "prod.test", "endpoints": {"b": {"workload_id": "late"}}});
    let node = Node::with(Plan { endpoints: rows::edit(&plan.endpoints, late), ..plan });
    until("it is named", || node.warnings().contains("late.t.crt"));
    let row = node.endpoint("late").expect("a row");
    assert!(
        is(&row, &[("phase", "WAITING"), ("stage", "waiting")]) && row["message"].to_string().contains("late.t.crt"),
        "{row}"
    );
    svids::put(node.dir.path(), "late", &svids::of(&node.ca, "late"));
    node.wait_serving(&["late"]);
}
