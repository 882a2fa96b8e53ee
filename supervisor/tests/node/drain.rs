//! An endpoint that goes: what is open finishes, nothing new begins, then its address answers nobody.

use std::io::{ErrorKind, Read, Write};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use nova_testkit::h2::{Event, GOAWAY, H2, NO_ERROR, find};
use nova_testkit::secure::{Host, TlsServer, speaks};
use nova_testkit::{
    A, HTTPS, Link, Node, Plan, RAW, RULES, Upstream, X, is, issue, read_answer, read_head, read_request, until,
};
use serde_json::json;

/// A port without TLS on which HTTP is spoken.
const PLAIN: u16 = 8080;
/// Time to finish for what a busy machine holds up.
const LONG: u64 = 16_000;

#[test]
fn a_slow_answer_finishes_whole_while_the_endpoint_drains_and_new_callers_find_nobody() {
    let node = Node::with(Plan::default().edit_endpoint("service-a", json!({"drain_timeout_ms": LONG})));
    let (go, wait) = channel::<()>();
    let wait = std::sync::Mutex::new(wait);
    node.guest(A).serve(move |mut link, app| {
        let Ok(request) = read_request(&mut link) else { return };
        app.saw(&request);
        link.send("HTTP/1.1 200 OK\r\nContent-Length: 40\r\n\r\n");
        // Pieces, each on the test's word.
        for piece in 0..4 {
            let _ = wait.lock().expect("no panic").recv();
            link.send(format!("piece {piece}..."));
        }
        let _ = link.rest();
    });
    let x = node.svid("x");
    let mut idle = node.call(Some(&x), HTTPS).expect("connected");
    let mut slow = node.call(Some(&x), HTTPS).expect("connected");
    slow.send("GET /v1/orders/slow HTTP/1.1\r\nHost: a\r\n\r\n");
    read_head(&mut slow).expect("a head");
    go.send(()).expect("the app waits");
    node.drain("service-a");
    until("it drains", || node.stage("service-a").as_deref() == Some("draining"));
    // Who never asked for anything does not hold it up.
    assert!(!matches!(idle.read(&mut [0; 8]), Ok(1..)));
    until("only the slow one is left", || node.open("service-a") == 1);
    until("new callers find nobody", || {
        node.call(Some(&x), HTTPS).is_err()
            && nova_testkit::dial(&node.ip(99), &format!("{}:{RAW}", node.ip(21))).is_err()
    });
    for _ in 0..3 {
        go.send(()).expect("the app waits");
    }
    let mut body = [0; 40];
    slow.read_exact(&mut body).expect("the whole answer");
    assert_eq!(&body[30..], b"piece 3...");
    // Then the connection ends in good order, and with it the endpoint.
    assert_eq!(slow.read(&mut [0; 8]).expect("a good end"), 0);
    until("it is drained", || node.endpoint("service-a").is_none_or(|row| row["phase"] == "DRAINED"));
    assert!(node.guest(A).try_connect().is_err(), "the guest's socket is gone");
    let line = node.audited_once(|line| is(line, &[("kind", "request"), ("direction", "ingress")]));
    assert!(is(&line, &[("close", "done")]) && line["bytes_out"] == 40, "{line}");
    // The others go on.
    assert_eq!(node.stage("b").as_deref(), Some("serving"));
}

/// Service-a with a port without TLS, and so many new callers a second.
fn at_a_rate(rate: u32) -> Plan {
    let plan = Plan::default()
        .with_port("{name: plain, port: 8080, target_port: 18080, mode: tcp, protocol: http}")
        .edit_endpoint("service-a", json!({"limits": {"connections_per_second": rate}, "drain_timeout_ms": LONG}));
    let rule = "  - id: outside-to-a-plain
    tenant: t
    from: {cidr: NET.96/28}
    to: {workload: service-a, port: plain}
    http: {methods: [GET], paths: ['/v1/orders/**']}
";
    Plan { rules: format!("{RULES}{rule}"), log: "info", ..plan }
}

fn plain(node: &Node) -> std::net::TcpStream {
    nova_testkit::dial(&node.ip(99), &format!("{}:{PLAIN}", node.ip(21))).expect("connected")
}

#[test]
fn callers_who_wait_for_their_turn_when_the_drain_begins_are_served() {
    let node = Node::with(at_a_rate(2));
    let mut waiting: Vec<_> = (0..60).map(|_| plain(&node)).collect();
    // Some have sent their request, in either version; the others are about to.
    for caller in &mut waiting[..20] {
        caller.write_all(b"GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").expect("sent");
    }
    let mut streams: Vec<_> = waiting.drain(20..40).map(H2::client).collect();
    for h2 in &mut streams {
        h2.request(1, "GET", "/v1/orders/2");
    }
    node.drain("service-a");
    until("it drains", || node.stage("service-a").as_deref() == Some("draining"));
    for caller in &mut waiting[20..] {
        caller.write_all(b"GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").expect("sent");
    }
    for (index, caller) in waiting.iter_mut().enumerate() {
        let answer = read_answer(caller).expect("an answer");
        // The first ones had their turn before the drain.
        let says_close = answer.header("connection").as_deref() == Some("close");
        assert!(answer.status == 200 && (says_close || index < 20), "{index}: {}", answer.head);
        assert_eq!(caller.read(&mut [0; 8]).expect("a good end"), 0);
    }
    for h2 in &mut streams {
        assert_eq!(h2.reply(1).status(), 200);
    }
    drop(streams);
    until("it is drained", || node.log().contains("DRAINED"));
    assert!(!node.log().contains("drain_timeout"), "{}", node.log());
}

#[test]
fn idle_connections_of_the_guest_do_not_hold_up_its_drain() {
    let node = Node::with(patient());
    let _plain = Upstream::http(&format!("{}:8080", node.ip(80)));
    let mut idle = node.proxy(X);
    idle.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: x\r\n\r\n");
    assert_eq!(read_answer(&mut idle).expect("an answer").status, 200);
    let mut silent = node.proxy(X);
    let mut tunnel = node.proxy(X);
    tunnel.send("CONNECT api.test:9443 HTTP/1.1\r\nHost: x\r\n\r\n");
    read_head(&mut tunnel).expect("a tunnel whose requests are decided");
    let _presence = node.guest(X).dial(5, nova_testkit::token(X), "");
    until("all are counted", || node.open("x") == 4);
    node.drain("x");
    idle.wait_closed();
    silent.wait_closed();
    tunnel.wait_closed();
    until("it is drained", || node.endpoint("x").is_none_or(|row| row["phase"] == "DRAINED"));
    let tunnel = node.audited_once(|line| is(line, &[("kind", "request"), ("method", "CONNECT")]));
    assert!(is(&tunnel, &[("verdict", "allow"), ("close", "draining")]), "{tunnel}");
}

#[test]
fn what_outlasts_the_drain_is_cut_and_recorded() {
    let node = Node::start();
    node.guest(A).serve(|mut link, _| drop(link.rest()));
    let mut raw = nova_testkit::dial(&node.ip(99), &format!("{}:{RAW}", node.ip(21))).expect("connected");
    raw.write_all(b"x").expect("sent");
    // A caller in the middle of its handshake holds nothing up either.
    let mut handshake = nova_testkit::dial(&node.ip(99), &format!("{}:{HTTPS}", node.ip(21))).expect("connected");
    handshake.write_all(&[0x16]).expect("sent");
    until("both are counted", || node.open("service-a") == 2);
    node.edit_endpoint("service-a", json!({"drain_timeout_ms": 500}));
    node.drain("service-a");
    assert!(!matches!(raw.read(&mut [0; 8]), Ok(1..)));
    assert!(!matches!(handshake.read(&mut [0; 8]), Ok(1..)));
    let close = node.audited_once(|line| is(line, &[("kind", "close"), ("direction", "ingress")]));
    assert!(is(&close, &[("close", "draining")]), "{close}");
    // Not for the end of its own time.
    let unfinished = [("kind", "connection"), ("verdict", "deny"), ("reason", "draining")];
    node.audited_once(|line| is(line, &unfinished));
    until("it is drained", || node.endpoint("service-a").is_none_or(|row| row["phase"] == "DRAINED"));
    until("nothing is listed", || node.connections().is_empty());
}

#[test]
fn an_answer_that_ends_three_seconds_after_the_drain_began_arrives_whole_and_says_close() {
    let node = Node::with(patient());
    let (go, wait) = channel::<()>();
    let wait = std::sync::Mutex::new(wait);
    node.guest(A).serve(move |mut link, _| {
        let Ok(_) = read_request(&mut link) else { return };
        let _ = wait.lock().expect("no panic").recv();
        link.send("HTTP/1.1 200 OK\r\nContent-Length: 300000\r\n\r\n");
        for _ in 0..30 {
            std::thread::sleep(Duration::from_millis(100));
            link.send([b'x'; 10_000]);
        }
        let _ = link.rest();
    });
    let mut slow = node.call(Some(&node.svid("x")), HTTPS).expect("connected");
    slow.send("GET /v1/orders/slow HTTP/1.1\r\nHost: a\r\n\r\n");
    until("it is on its way", || node.open("service-a") == 1);
    node.drain("service-a");
    until("it drains", || node.stage("service-a").as_deref() == Some("draining"));
    let began = Instant::now();
    go.send(()).expect("the app waits");
    let answer = slow.answer().expect("the whole answer");
    assert!(began.elapsed() >= Duration::from_secs(3));
    assert_eq!((answer.status, answer.body.len()), (200, 300_000));
    assert_eq!(answer.header("connection").as_deref(), Some("close"), "{}", answer.head);
    let line = node.audited_once(|line| is(line, &[("kind", "request"), ("direction", "ingress")]));
    assert!(is(&line, &[("close", "done")]) && line["bytes_out"] == 300_000, "{line}");
}

/// The unit test `tick_closes_fresh_idle_connections_of_unused_pod` checks that the idle timeout is skipped.
#[test]
fn idle_connections_into_a_draining_guest_are_closed_at_once() {
    let node = Node::with(patient());
    let ended = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let count = std::sync::Arc::clone(&ended);
    node.guest(A).serve(move |mut link, app| {
        if link.target == "15432" {
            return drop(link.rest());
        }
        let mut has_asked = false;
        while let Ok(request) = read_request(&mut link) {
            has_asked = true;
            app.saw(&request);
            link.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
        // A check of its health asks for nothing.
        count.fetch_add(usize::from(has_asked), std::sync::atomic::Ordering::SeqCst);
    });
    let mut caller = node.call(Some(&node.svid("x")), HTTPS).expect("connected");
    assert_eq!(caller.ask("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").status, 200);
    // Something else that is open keeps the endpoint from ending.
    let mut stream = nova_testkit::dial(&node.ip(99), &format!("{}:{RAW}", node.ip(21))).expect("connected");
    stream.write_all(b"x").expect("sent");
    until("both are counted", || node.open("service-a") == 2);
    let began = Instant::now();
    node.drain("service-a");
    until("the app sees the end", || ended.load(std::sync::atomic::Ordering::SeqCst) == 1);
    // Without a drain, idle connections expire after four seconds.
    nova_testkit::latency::report("closing idle connections", began.elapsed(), Duration::from_secs(3));
    assert_eq!(node.stage("service-a").as_deref(), Some("draining"));
}

fn resets(tcp: &std::net::TcpStream) {
    socket2::SockRef::from(tcp).set_linger(Some(Duration::ZERO)).expect("set");
}

#[test]
fn a_reset_is_carried_as_a_reset_and_an_end_as_an_end_both_ways() {
    // Links that carry records can say both; on a plain one a reset is an end.
    let node = Node::with(Plan { half_close: false, ..Plan::default() });
    let (saw, seen) = channel();
    let saw = std::sync::Mutex::new(saw);
    node.guest(A).serve(move |mut link, _| {
        let mut word = [0; 5];
        if link.read_exact(&mut word).is_err() {
            // A check of its health.
            return;
        }
        match &word {
            b"reset" => {
                let _ = link.stream.write_all(&[2, 0, 0]);
            }
            b"ended" => link.finish(),
            _ => {}
        }
        let end = link.read(&mut word).map_err(|error| error.kind());
        link.finish();
        let _ = saw.lock().expect("no panic").send(end);
    });
    let call = |word: &[u8]| {
        let mut tcp = nova_testkit::dial(&node.ip(99), &format!("{}:{RAW}", node.ip(21))).expect("connected");
        tcp.write_all(word).expect("sent");
        tcp
    };
    let next = || seen.recv_timeout(nova_testkit::PATIENCE).expect("the app saw an end");
    let caller = call(b"hello");
    until("it is carried", || node.open("service-a") == 1);
    resets(&caller);
    drop(caller);
    assert_eq!(next(), Err(ErrorKind::ConnectionReset), "of the caller");
    let caller = call(b"hello");
    caller.shutdown(std::net::Shutdown::Write).expect("ended");
    assert_eq!(next(), Ok(0), "of the caller");
    drop(caller);
    let mut caller = call(b"reset");
    assert_eq!(caller.read(&mut [0; 8]).map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset), "of the app");
    let _ = next();
    let mut caller = call(b"ended");
    assert_eq!(caller.read(&mut [0; 8]).expect("in good order"), 0, "of the app");
    caller.write_all(b"!").expect("the other way is open");
    assert_eq!(next(), Ok(1));
    let closes = node.audited(3, |line| is(line, &[("kind", "close"), ("direction", "ingress")]));
    let ends: Vec<_> = closes.iter().map(|line| line["close"].as_str().expect("a reason")).collect();
    assert_eq!(ends.iter().filter(|end| **end == "reset").count(), 2, "{ends:?}");
}

/// Drains that would take longer than any test waits.
fn patient() -> Plan {
    Plan::default().edit_endpoint("*", json!({"drain_timeout_ms": 3_600_000}))
}

#[test]
fn a_guest_whose_endpoint_is_removed_reaches_nobody_from_then_on() {
    let node = Node::with(patient());
    let _api = patient_host(&node);
    let plain = Upstream::http(&format!("{}:8080", node.ip(80)));
    let _raw = Upstream::start(&format!("{}:5432", node.ip(80)), |mut tcp| {
        drop(std::io::copy(&mut tcp.try_clone().expect("a descriptor"), &mut tcp))
    });
    let get = "GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n";
    // Requests, a tunnel of bytes, a dependency, streams of HTTP/2, somebody who has said nothing yet, presence and pings.
    let mut kept = node.proxy(X);
    kept.send(get);
    assert_eq!(read_answer(&mut kept).expect("an answer").status, 200);
    let mut tunnel = node.proxy(X);
    tunnel.send("CONNECT tcp.test:5432 HTTP/1.1\r\nHost: tcp.test:5432\r\n\r\n");
    assert!(read_head(&mut tunnel).expect("an answer").starts_with("HTTP/1.1 200"));
    let mut dependency = node.guest(X).dial(2, nova_testkit::token(X), "dep.test:5432");
    for stream in [&mut tunnel, &mut dependency] {
        stream.send("ping");
        let mut back = [0; 4];
        stream.read_exact(&mut back).expect("an echo");
    }
    let mut streams = streams_of_x(&node);
    let mut others = [
        node.proxy(X),
        node.guest(X).dial(5, nova_testkit::token(X), ""),
        node.guest(X).dial(3, nova_testkit::token(X), ""),
    ];
    until("all are counted", || node.open("x") == 8);
    node.remove_endpoint("x");
    // Whoever asks again and again is not heard again.
    let mut asked = 0;
    let refused = |link: &mut Link| link.write_all(get.as_bytes()).is_err() || read_answer(link).is_err();
    until("its requests end", || {
        asked += 1;
        refused(&mut kept)
    });
    assert!(
        node.guest(X).try_connect().map_or(true, |stream| Link::new(stream, false).is_closed()),
        "its socket is gone"
    );
    for link in others.iter_mut().chain([&mut tunnel, &mut dependency]) {
        link.wait_closed();
    }
    for h2 in &mut streams {
        while h2.event().is_ok() {}
    }
    until("nothing is held", || node.endpoint("x").is_none());
    // The first one was before; the last one may have been on its way when its end came.
    let served = plain.seen().len();
    assert!(served <= asked + 1, "{served} of {asked}");
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"), "the others go on");
}

#[test]
fn callers_of_an_endpoint_that_is_removed_are_cut_at_once() {
    let node = Node::with(patient());
    node.guest(A).serve(|mut link, _| {
        if link.target != "15432" {
            return drop(link.rest());
        }
        let mut byte = [0];
        while matches!(link.read(&mut byte), Ok(1)) && link.write_all(&byte).is_ok() {}
    });
    let x = node.svid("x");
    let mut raw = nova_testkit::dial(&node.ip(99), &format!("{}:{RAW}", node.ip(21))).expect("connected");
    raw.write_all(b"x").expect("sent");
    raw.read_exact(&mut [0]).expect("an echo");
    let mut http = node.call(Some(&x), HTTPS).expect("connected");
    http.send("GET /v1/orders/slow HTTP/1.1\r\nHost: a\r\n\r\n");
    let mut h2 = node.call_h2(&x, HTTPS);
    h2.request(1, "GET", "/v1/orders/slow");
    until("all are counted", || node.open("service-a") == 3);
    node.remove_endpoint("service-a");
    assert!(!matches!(raw.read(&mut [0; 8]), Ok(1..)));
    assert!(http.answer().is_err());
    while h2.event().is_ok() {}
    until("nothing is held", || node.endpoint("service-a").is_none());
    until("nobody listens", || nova_testkit::dial(&node.ip(99), &format!("{}:{RAW}", node.ip(21))).is_err());
}

#[test]
fn zero_drain_timeout_closes_connections() {
    let plan = Plan::default().edit_endpoint("*", json!({"drain_timeout_ms": 0}));
    let node = Node::with(Plan { log: "info", ..plan });
    node.guest(A).serve(|mut link, _| drop(link.rest()));
    let mut raw = nova_testkit::dial(&node.ip(99), &format!("{}:{RAW}", node.ip(21))).expect("connected");
    raw.write_all(b"x").expect("sent");
    until("it is counted", || node.open("service-a") == 1);
    let began = Instant::now();
    node.drain("service-a");
    assert!(!matches!(raw.read(&mut [0; 8]), Ok(1..)));
    // The default timeout is ten seconds.
    nova_testkit::latency::report("drain without a timeout", began.elapsed(), Duration::from_secs(8));
    until("it is drained", || node.endpoint("service-a").is_none_or(|row| row["phase"] == "DRAINED"));
}

/// `api.test`, which keeps its answer to the first stream of a connection open until the second one ends, and sends back what
/// comes on that.
fn patient_host(node: &Node) -> Host {
    let certificate = issue(&node.web, "spiffe://web/api", "api.test");
    Host::start(&format!("{}:9443", node.ip(80)), speaks(&certificate, &["h2"]), |connection, tls: TlsServer| {
        let Ok(mut h2) = H2::server(tls) else { return };
        let mut kept = None;
        while let Ok(event) = h2.event() {
            match event {
                Event::Headers { stream, fields, end } => {
                    connection.saw_fields(&fields);
                    h2.headers(stream, &[(":status", "200")], false);
                    if end {
                        h2.data(stream, b"first ", false);
                        kept = Some(stream);
                    }
                }
                Event::Data { stream, bytes, end } => {
                    h2.data(stream, &bytes, end);
                    if let Some(kept) = kept.filter(|_| end) {
                        h2.data(kept, b"second", true);
                    }
                }
                Event::Reset { .. } | Event::GoAway { .. } => {}
            }
        }
    })
}

/// The two ways on which an app of x speaks HTTP/2 to `api.test`, each with an answer and an upload that have begun.
fn streams_of_x(node: &Node) -> [H2<Link>; 2] {
    let mut tunnel = node.proxy(X);
    tunnel.send("CONNECT api.test:9443 HTTP/1.1\r\nHost: api.test:9443\r\n\r\n");
    assert!(read_head(&mut tunnel).expect("an answer").starts_with("HTTP/1.1 200"));
    let socket = node.guest(X).dial(4, nova_testkit::token(X), "egress.sock");
    [tunnel, socket].map(|link| {
        let mut h2 = H2::client(link);
        h2.headers(1, &to_api("GET", "/v1/slow"), true);
        assert_eq!(received(&mut h2, 1, 6), b"first ");
        h2.headers(3, &to_api("POST", "/v1/upload"), false);
        h2.data(3, b"ping", false);
        assert_eq!(received(&mut h2, 3, 4), b"ping");
        h2
    })
}

fn to_api<'a>(method: &'a str, path: &'a str) -> [(&'a str, &'a str); 4] {
    [(":method", method), (":scheme", "http"), (":authority", "api.test:9443"), (":path", path)]
}

/// So many bytes of the answer to a stream, whose head must be a good one.
fn received(h2: &mut H2<Link>, wanted: u32, length: usize) -> Vec<u8> {
    let mut got = Vec::new();
    while got.len() < length {
        match h2.event().expect("an answer") {
            Event::Headers { stream, fields, .. } if stream == wanted => {
                assert_eq!(find(&fields, ":status"), Some("200"))
            }
            Event::Data { stream, bytes, .. } if stream == wanted => got.extend(bytes),
            other => unreachable!("{other:?}"),
        }
    }
    got
}

/// Reads until the last word on which streams are still served.
fn goodbye(h2: &mut H2<Link>) -> u32 {
    loop {
        let frame = h2.frame().expect("a goodbye");
        if frame.kind != GOAWAY {
            continue;
        }
        let number = |at: usize| u32::from_be_bytes(frame.payload[at..at + 4].try_into().expect("four bytes"));
        assert_eq!(number(4), NO_ERROR);
        if number(0) < 0x7fff_ffff {
            return number(0);
        }
    }
}

#[test]
fn streams_of_an_app_to_the_outside_finish_whole_while_its_endpoint_drains_and_no_new_one_begins() {
    let node = Node::with(patient());
    let host = patient_host(&node);
    let mut ways = streams_of_x(&node);
    node.drain("x");
    for h2 in &mut ways {
        assert_eq!(goodbye(h2), 3);
        // Too late.
        h2.headers(5, &to_api("GET", "/v1/new"), true);
        h2.data(3, b"pong", true);
        let (mut upload, mut answer) = (Vec::new(), Vec::new());
        let mut ended = 0;
        while let Ok(event) = h2.event() {
            match event {
                Event::Data { stream, bytes, end } => {
                    ended += u32::from(end);
                    if stream == 1 { answer.extend(bytes) } else { upload.extend(bytes) }
                }
                Event::GoAway { code: NO_ERROR, .. } => {}
                other => unreachable!("{other:?}"),
            }
        }
        assert_eq!((upload.as_slice(), answer.as_slice(), ended), (&b"pong"[..], &b"second"[..], 2));
    }
    until("it is drained", || node.endpoint("x").is_none_or(|row| row["phase"] == "DRAINED"));
    assert!(!host.log.all().iter().any(|seen| seen.has(":path: /v1/new")), "{:#?}", host.log.all());
    for path in ["/v1/slow", "/v1/upload"] {
        let lines = node.audited(2, |line| is(line, &[("kind", "request"), ("path", path)]));
        assert!(lines.iter().all(|line| is(line, &[("verdict", "allow"), ("close", "done")])), "{lines:#?}");
    }
    assert!(!node.audit().iter().any(|line| line["path"] == "/v1/new"), "it never was a request");
}

#[test]
fn streams_of_an_app_that_outlast_the_drain_are_cut_at_its_end_and_recorded() {
    let node = Node::start();
    let _host = patient_host(&node);
    let mut ways = streams_of_x(&node);
    node.edit_endpoint("x", json!({"drain_timeout_ms": 6000}));
    let began = Instant::now();
    node.drain("x");
    for h2 in &mut ways {
        assert_eq!(goodbye(h2), 3);
    }
    // Alive until the end.
    ways[0].data(3, b"pong", false);
    assert_eq!(received(&mut ways[0], 3, 4), b"pong");
    for h2 in &mut ways {
        while h2.event().is_ok() {}
    }
    assert!(began.elapsed() >= Duration::from_secs(6), "cut after {:?}", began.elapsed());
    until("it is drained", || node.endpoint("x").is_none_or(|row| row["phase"] == "DRAINED"));
    let lines = node.audited(4, |line| line["path"].as_str().is_some_and(|path| path.starts_with("/v1/")));
    assert!(lines.iter().all(|line| is(line, &[("verdict", "allow"), ("close", "draining")])), "{lines:#?}");
}

/// Stops a supervisor, and asks once more on two kept connections. False where that took longer than a last request is waited for.
fn last_requests_are_answered() -> bool {
    let node = Node::with(patient());
    let _plain = Upstream::http(&format!("{}:8080", node.ip(80)));
    let (to_a, from_x) = (
        "GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n",
        "GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n",
    );
    let mut caller = node.call(Some(&node.svid("x")), HTTPS).expect("connected");
    assert_eq!(caller.ask(to_a).header("connection"), None);
    let mut app = node.proxy(X);
    app.send(from_x);
    assert_eq!(read_answer(&mut app).expect("an answer").header("connection"), None);
    let began = Instant::now();
    node.terminate();
    until("both drain", || {
        let drains = |workload: &&str| node.stage(workload).as_deref() == Some("draining");
        !node.is_running() || ["service-a", "x"].iter().all(drains)
    });
    let _ = caller.write_all(to_a.as_bytes());
    let _ = app.write_all(from_x.as_bytes());
    if began.elapsed() >= Duration::from_secs(2) {
        return false;
    }
    for answer in [caller.answer(), read_answer(&mut app)] {
        let answer = answer.expect("an answer");
        assert_eq!((answer.status, answer.header("connection").as_deref()), (200, Some("close")), "{}", answer.head);
    }
    assert_eq!(caller.read(&mut [0; 8]).expect("a good end"), 0);
    app.wait_closed();
    assert_eq!(node.wait_exit(), Some(0));
    true
}

#[test]
fn a_kept_connection_takes_one_last_request_when_the_supervisor_stops_and_says_that_it_is_the_last() {
    // A busy machine may be too slow for once.
    assert!((0..5).any(|_| last_requests_are_answered()));
}

#[test]
fn the_socket_of_a_guest_stays_until_its_relay_can_have_learned_of_the_end() {
    let node = Node::with(Plan { workers: 1, ..Plan::default() });
    let socket = std::path::PathBuf::from(format!("{}_15001", nova_testkit::socket_of(&node.dir, X).display()));
    let mut presence = node.guest(X).dial(5, nova_testkit::token(X), "");
    // A connection is counted before its hello is read, and a presence that begins during the drain does not delay it. A round trip
    // on a later connection lets the only worker read the hello first.
    let mut later = node.proxy(X);
    later.send("GET http://denied.test/ HTTP/1.1\r\nHost: denied.test\r\n\r\n");
    assert_eq!(nova_testkit::read_answer(&mut later).expect("a response").status, 403);
    drop(later);
    until("only the presence is open", || node.open("x") == 1);
    assert!(socket.exists());
    let began = Instant::now();
    node.terminate();
    presence.wait_closed();
    until("the socket is gone", || !socket.exists());
    assert!(began.elapsed() >= Duration::from_millis(500), "{:?}", began.elapsed());
    assert_eq!(node.wait_exit(), Some(0));
}

#[test]
fn a_hangup_changes_nothing_and_a_quit_drains() {
    let node = Node::with(Plan { log: "info", ..Plan::default() });
    let signal = |signal| {
        let pid = nix::unistd::Pid::from_raw(i32::try_from(node.pid).expect("a pid"));
        nix::sys::signal::kill(pid, signal).expect("it runs");
    };
    signal(nix::sys::signal::SIGHUP);
    until("it says so", || node.log().contains("SIGHUP changes nothing"));
    assert_eq!(node.stage("service-a").as_deref(), Some("serving"));
    signal(nix::sys::signal::SIGQUIT);
    assert_eq!(node.wait_exit(), Some(0));
    let log = node.log();
    assert_eq!(log.matches("phase=\"DRAINED\"").count(), 3, "{log}");
    assert!(!log.contains('\u{1b}'), "colours in a file: {log}");
}
