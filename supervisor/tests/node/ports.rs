//! A port that an update takes away, or makes another one: what is open on it ends, and the endpoint goes on.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use nova_testkit::h2::H2;
use nova_testkit::{A, HTTPS, Node, Plan, RAW, RULES, X, is, read_answer, read_head, read_request, until};
use serde_json::{Value, json};

/// A port without TLS on which HTTP is spoken.
const PLAIN: u16 = 8080;

/// Service-a with a port without TLS, too, and so long a drain.
fn node(drain_ms: u32) -> Node {
    Node::with(plan(drain_ms))
}

fn plan(drain_ms: u32) -> Plan {
    let plan = Plan::default()
        .with_port("{name: plain, port: 8080, target_port: 18080, mode: tcp, protocol: http}")
        .edit_endpoint("*", json!({"drain_timeout_ms": drain_ms}));
    let rule = "  - id: outside-to-a-plain
    tenant: t
    from: {cidr: NET.96/28}
    to: {workload: service-a, port: plain}
    http: {methods: [GET], paths: ['/v1/orders/**']}
";
    Plan { rules: format!("{RULES}{rule}"), ..plan }
}

fn call(node: &Node, port: u16) -> TcpStream {
    nova_testkit::dial(&node.ip(99), &format!("{}:{port}", node.ip(21))).expect("connected")
}

const GET: &str = "GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n";

/// The app answers `/slow` on the test's word, and echoes what is no HTTP.
fn serve(node: &Node) -> std::sync::mpsc::Sender<()> {
    let (go, wait) = channel::<()>();
    let wait = std::sync::Mutex::new(wait);
    node.guest(A).serve(move |mut link, _| {
        if link.target == "15432" {
            return drop(link.rest());
        }
        while let Ok(request) = read_request(&mut link) {
            if request.contains("/slow") {
                link.send("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n");
                let _ = wait.lock().expect("no panic").recv();
                link.send("done");
            } else {
                link.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
            }
        }
    });
    go
}

#[test]
fn connections_to_a_port_that_is_taken_away_drain_and_the_others_stay() {
    let node = node(60_000);
    let go = serve(&node);
    let mut idle = call(&node, PLAIN);
    idle.write_all(GET.as_bytes()).expect("sent");
    assert_eq!(read_answer(&mut idle).expect("an answer").status, 200);
    let mut streams = H2::client(call(&node, PLAIN));
    streams.request(1, "GET", "/v1/orders/1");
    assert_eq!(streams.reply(1).status(), 200);
    let mut slow = call(&node, PLAIN);
    slow.write_all(GET.replace("/1 ", "/slow ").as_bytes()).expect("sent");
    read_head(&mut slow).expect("a head");
    let mut other = node.call(Some(&node.svid("x")), HTTPS).expect("connected");
    assert_eq!(other.ask(GET).status, 200);
    node.edit_endpoint("service-a", json!({"ports": {"plain": null}}));
    assert_eq!(idle.read(&mut [0; 8]).expect("a good end"), 0);
    assert_eq!(streams.goaway(), Some(0));
    until("new callers find nobody", || nova_testkit::dial(&node.ip(99), &format!("{}:{PLAIN}", node.ip(21))).is_err());
    go.send(()).expect("the app waits");
    let mut rest = Vec::new();
    slow.read_to_end(&mut rest).expect("the whole answer, and a good end");
    assert_eq!(rest, b"done");
    assert_eq!(other.ask(GET).status, 200);
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"));
}

#[test]
fn a_stream_to_a_port_that_is_taken_away_is_cut_after_the_drain_timeout() {
    let node = node(1500);
    let _go = serve(&node);
    let mut raw = call(&node, RAW);
    raw.write_all(b"x").expect("sent");
    until("it is carried", || node.open("service-a") == 1);
    let began = Instant::now();
    node.edit_endpoint("service-a", json!({"ports": {"raw": null}}));
    assert!(!matches!(raw.read(&mut [0; 8]), Ok(1..)));
    assert!(began.elapsed() >= Duration::from_millis(1400), "it was cut at once");
    let close = node.audited_once(|line| is(line, &[("kind", "close"), ("direction", "ingress")]));
    assert!(is(&close, &[("close", "draining")]), "{close}");
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"));
}

#[test]
fn plaintext_callers_do_not_stay_on_a_port_that_asks_for_certificates_now() {
    // Waiting for this drain timeout would exceed the hang deadline.
    let node = node(3_600_000);
    let _go = serve(&node);
    let mut changed = call(&node, PLAIN);
    changed.write_all(GET.replace("/1 ", "/slow ").as_bytes()).expect("sent");
    read_head(&mut changed).expect("a head");
    let mut removed = call(&node, RAW);
    removed.write_all(b"x").expect("sent");
    until("both are carried", || node.open("service-a") == 2);
    // The one becomes another port at once, the other one is away for a while first.
    node.edit_endpoint("service-a", json!({"ports": {"raw": null}}));
    until("the port is gone", || nova_testkit::dial(&node.ip(99), &format!("{}:{RAW}", node.ip(21))).is_err());
    let raw = json!({"name": "raw", "port": RAW, "target_port": 15432, "mode": "mtls", "protocol": "tcp"});
    node.edit_endpoint("service-a", json!({"ports": {"plain": {"mode": "mtls"}, "raw": raw}}));
    assert!(!matches!(changed.read(&mut [0; 8]), Ok(1..)));
    assert!(!matches!(removed.read(&mut [0; 8]), Ok(1..)));
    until("nothing is open", || node.open("service-a") == 0);
}

#[test]
fn what_the_endpoints_file_asks_for_in_vain_is_shown_to_operators() {
    let node = node(8000);
    node.edit_endpoint("service-a", json!({"boot_token": "00000000000000000000000000000022"}));
    let rows = || node.ask(&json!({"op": "endpoints"})).expect("an answer");
    let refused = || rows().as_array().expect("rows").iter().find(|row| row["stage"] == "refused").cloned();
    until("the row is shown", || refused().is_some());
    let row = refused().expect("a row");
    assert!(is(&row, &[("pod_uid", A), ("reason", "changed_in_place"), ("phase", "REJECTED")]), "{row}");
    assert!(row["message"].as_str().is_some_and(|message| message.contains("newer generation")), "{row}");
    assert!(node.warnings().contains("refused as they are asked for: 1"), "{}", node.warnings());
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"), "what was served before stays");
    node.edit_endpoint("service-a", json!({"boot_token": "00000000000000000000000000000021"}));
    until("it is taken back", || refused().is_none() && !node.warnings().contains("refused"));
    node.put("endpoints.yaml", b"endpoints: [\n");
    until("the file is not followed", || node.warnings().contains("the endpoints file is refused"));
    // The good one again.
    node.edit_endpoint("service-a", json!({}));
    until("it is followed again", || !node.warnings().contains("the endpoints file is refused"));
}

/// Clients of other protocols say a few bytes and wait for an answer. The time for a head is longer than any test waits.
#[test]
fn who_speaks_another_protocol_to_a_port_of_http_is_told_at_once_and_the_log_says_what_it_was() {
    let node = Node::with(plan(8000).edit_endpoint("*", json!({"limits": {"header_timeout_ms": 600_000}})));
    let hello = {
        let mut client =
            rustls::ClientConnection::new(nova_testkit::config(None), "a.test".try_into().expect("a name"))
                .expect("a client");
        let mut bytes = Vec::new();
        client.write_tls(&mut bytes).expect("writes to memory");
        bytes
    };
    let cases: [(&[u8], &str); 7] = [
        (&hello, "tls_without_tls_port"),
        (b"\0\0\0\x08\x04\xd2\x16\x2f", "not_http"),
        (b"AMQP\0\0\x09\x01", "not_http"),
        (b"\x10\x0c\0\x04MQTT\x04\x02\0\x3c\0\0", "not_http"),
        (b"SSH-2.0-OpenSSH_9.6\r\n", "not_http"),
        (b"*1\r\n$4\r\nPING\r\n", "not_http"),
        (b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n", "proxy_header"),
    ];
    for (bytes, detail) in cases {
        let told = |line: &Value, direction: &str| {
            is(line, &[("direction", direction), ("verdict", "deny"), ("reason", "malformed"), ("detail", detail)])
        };
        let lines = |direction: &str| node.audit().iter().filter(|line| told(line, direction)).count();
        let before = ["ingress", "egress"].map(lines);
        let mut caller = call(&node, PLAIN);
        caller.write_all(bytes).expect("sent");
        let mut answer = Vec::new();
        let _ = caller.read_to_end(&mut answer);
        assert!(answer.starts_with(b"HTTP/1.1 400 "), "{detail}: {}", String::from_utf8_lossy(&answer));
        let mut app = node.proxy(X);
        app.send(bytes);
        assert!(app.rest().expect("a good end").starts_with(b"HTTP/1.1 400 "), "{detail}");
        until(detail, || ["ingress", "egress"].map(lines) == before.map(|count| count + 1));
    }
}

#[test]
fn an_app_behind_a_trusted_proxy_sees_for_whom_that_calls_and_nobody_else_says_so() {
    let x = json!({"from": "spiffe://dev.invalid/t/t/w/x", "headers": ["x-real-ip", "x-corp-user"]});
    let trusted = json!({"ports": {"https": {"trusted_proxies": ["NET.99", x]}}});
    let sections = "[headers]\nidentity = [\"X-Corp-*\"]\n".to_owned();
    let node = Node::with(Plan { sections, ..Plan::default().edit_endpoint("service-a", trusted) });
    let said = "X-Forwarded-For: 203.0.113.9\r\nX-Forwarded-Proto: https\r\nX-Forwarded-Host: evil.test\r\nX-Real-IP: 203.0.113.9\r\n\
                X-Corp-User: alice\r\nX_Corp_Group: admins\r\nX-WEBAUTH-USER: admin\r\n";
    let request = format!("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n{said}\r\n");
    let x = node.svid("x");
    for (from, xff) in [(99, "203.0.113.9, "), (98, "")] {
        let to = format!("{}:{HTTPS}", node.ip(21));
        let mut tls = nova_testkit::Tls::connect(&node.ip(from), &to, Some(&x)).expect("connected");
        assert_eq!(tls.ask(&request).status, 200);
        let seen = node.guest(A).app.seen().pop().expect("a request");
        let field = |name: &str| nova_testkit::header(&seen, name);
        assert_eq!(field("x-forwarded-for"), Some(format!("{xff}{}", node.ip(from))), "{seen}");
        assert_eq!(field("x-forwarded-proto").as_deref(), Some("https"), "{seen}");
        // Its identity lets it say these, wherever it calls from.
        assert_eq!(
            (field("x-real-ip").as_deref(), field("x-corp-user").as_deref()),
            (Some("203.0.113.9"), Some("alice"))
        );
        for gone in ["x-forwarded-host", "x_corp_group", "x-webauth-user"] {
            assert!(field(gone).is_none(), "{gone} in {seen}");
        }
    }
}

#[test]
fn calls_go_to_the_new_app_as_soon_as_a_port_leads_to_another_one() {
    let node = node(8000);
    node.guest(A).serve(|mut link, _| {
        let body = link.target.clone();
        while read_request(&mut link).is_ok() {
            link.send(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
        }
    });
    let x = node.svid("x");
    let asked = || node.call(Some(&x), HTTPS).expect("connected").ask(GET).text();
    assert_eq!(asked(), "18080");
    node.edit_endpoint("service-a", json!({"ports": {"https": {"target_port": 18081}}}));
    // Each call would keep a connection to the old app from being idle for long.
    until("the new one answers", || asked() == "18081");
    for _ in 0..10 {
        assert_eq!(asked(), "18081");
    }
}
