//! Every connection and request produces exactly one audit record, however it ends.

mod close_reasons;
mod collector;
mod decision_log;
mod export;
mod file;
mod in_progress;
mod repeats;
mod simulate;
mod trace_context;

use std::collections::{BTreeMap, HashMap};
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use nova_testkit::http::h2::{CANCEL, request_headers};
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_B, POD_X, RAW_PORT, Upstream, assert_fields, boot_token, decision_input,
    dial, encode_hello, has_fields, read_head, read_request, read_response, serve_silent, wait_until,
};
use serde_json::{Value, json};

fn count(records: &[Value], fields: &[(&str, &str)]) -> usize {
    records.iter().filter(|record| has_fields(record, fields)).count()
}

/// Asserts that each decision id appears once, or exactly twice as an `open` and `close` pair.
fn assert_unique_ids(records: &[Value]) {
    let mut kinds_by_id = HashMap::<&str, Vec<&str>>::new();
    for record in records {
        let id = record["decision_id"].as_str().unwrap();
        kinds_by_id.entry(id).or_default().push(record["kind"].as_str().unwrap());
    }

    for (id, kinds) in kinds_by_id {
        assert!(kinds.len() == 1 && kinds[0] != "open" || kinds == ["open", "close"], "{id}: {kinds:?}");
    }
}

#[test]
fn records_all_connections_and_requests() {
    let node = Node::start();
    let _plain = node.plain_upstream();
    let _tcp = Upstream::start(&node.addr(80, 5432), |mut stream| drop(stream.write_all(b"hi")));

    let x = node.svid("x");
    for _ in 0..7 {
        let mut tls = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
        for path in ["/v1/orders/1", "/v1/orders/2", "/admin"] {
            tls.round_trip(format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n"));
        }
    }

    for _ in 0..5 {
        let mut link = node.connect_proxy(POD_X);
        for port in [8080, 8080, 8081] {
            link.round_trip(format!("GET http://plain.test:{port}/ HTTP/1.1\r\nHost: x\r\n\r\n"));
        }
    }

    for _ in 0..4 {
        let mut link = node.open_tunnel(POD_X, "tcp.test:5432");
        link.finish();
        assert_eq!(link.read_remaining().unwrap(), b"hi");
    }

    node.wait_idle(&["x", "service-a"]);
    node.wait_for_records(8, |record| record["kind"] == "open" || record["kind"] == "close");
    wait_until("all records are written", || node.audit_records().len() >= 7 + 21 + 9 + 15 + 8);
    let records = node.audit_records();
    assert_unique_ids(&records);
    assert_eq!(count(&records, &[("direction", "ingress"), ("kind", "connection")]), 7);
    assert_eq!(count(&records, &[("direction", "ingress"), ("kind", "request"), ("verdict", "allow")]), 14);
    assert_eq!(count(&records, &[("direction", "ingress"), ("kind", "request"), ("verdict", "deny")]), 7);
    assert_eq!(count(&records, &[("direction", "egress"), ("kind", "connection")]), 9);
    assert_eq!(count(&records, &[("direction", "egress"), ("kind", "request"), ("verdict", "allow")]), 10);
    assert_eq!(count(&records, &[("direction", "egress"), ("kind", "request"), ("verdict", "deny")]), 5);
    assert_eq!(count(&records, &[("kind", "open")]), 4);
    assert_eq!(records.len(), 7 + 21 + 9 + 15 + 8, "{records:#?}");
}

/// A response that declares a 100-byte body but sends only the first five bytes.
const PARTIAL_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nbegin";

#[test]
fn records_disconnect_during_response() {
    let node = Node::start();
    let closed = Arc::new(AtomicBool::new(false));
    let app_closed = Arc::clone(&closed);
    node.guest(POD_A).serve(move |mut link, app| {
        let Ok(request) = read_request(&mut link) else { return };
        app.record(&request);
        link.send(PARTIAL_RESPONSE);
        app_closed.store(link.is_closed(), Ordering::SeqCst);
    });

    let _plain = Upstream::start(&node.addr(80, 8080), |mut stream| {
        let _ = read_request(&mut stream);
        let _ = stream.write_all(PARTIAL_RESPONSE.as_bytes());
        let _ = stream.read(&mut [0; 8]);
    });

    let mut tls = node.connect_https();
    tls.send("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n");
    read_head(&mut tls).unwrap();
    drop(tls);
    let mut link = node.connect_proxy(POD_X);
    link.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: x\r\n\r\n");
    read_head(&mut link).unwrap();
    drop(link);

    for direction in ["ingress", "egress"] {
        let record = node.expect_record(&[("kind", "request"), ("direction", direction)]);
        let close = record["close"].as_str().unwrap();
        assert!(record["verdict"] == "allow" && ["reset", "aborted"].contains(&close), "{direction}: {record}");
        node.expect_record(&[("kind", "connection"), ("direction", direction)]);
    }

    wait_until("the app sees the close", || closed.load(Ordering::SeqCst));
    assert_unique_ids(&node.audit_records());
}

#[test]
fn records_disconnect_before_response() {
    let node = Node::start();
    let plain = Upstream::start(&node.addr(80, 8080), |mut stream| {
        let _ = read_request(&mut stream);
        let _ = stream.read(&mut [0; 8]);
    });

    let mut link = node.connect_proxy(POD_X);
    link.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: x\r\n\r\n");
    wait_until("the request is in flight", || node.open_connections("x") == 1 && plain.accepted() == 1);
    drop(link);
    let record = node.expect_record(&[("kind", "request"), ("direction", "egress")]);
    assert_fields(&record, &[("close", "aborted"), ("rule", "x-to-plain")]);
    wait_until("all connections are closed", || node.open_connections("x") == 0 && node.connections().is_empty());
}

#[test]
fn records_upstream_close_during_response() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, _| {
        if link.target == "15432" {
            let _ = link.read(&mut [0; 8]);
        } else if read_request(&mut link).is_ok() {
            link.send(PARTIAL_RESPONSE);
        }
    });

    let mut tls = node.connect_https();
    tls.send("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n");
    assert!(read_response(&mut tls).is_err(), "a truncated response should not appear complete");

    let record = node.expect_record(&[("kind", "request"), ("direction", "ingress")]);
    assert_fields(&record, &[("verdict", "error"), ("reason", "upstream_closed")]);
    assert_eq!(record["bytes_out"], 5);

    let mut raw = node.connect_raw();
    raw.write_all(b"x").unwrap();
    assert!(!matches!(raw.read(&mut [0; 8]), Ok(1..)));

    // The app's close is forwarded as a half-close, so the client must close its own side.
    drop(raw);
    node.expect_record(&[("kind", "open")]);
    node.expect_record(&[("kind", "close")]);
    assert_unique_ids(&node.audit_records());
}

#[test]
fn flushes_all_records_on_shutdown() {
    // Long enough for a busy machine to finish draining.
    let node = Node::start_with(NodeOptions::default().edit_endpoint("*", json!({"drain_timeout_ms": 16_000})));
    let _plain = node.plain_upstream();
    let release = node.guest(POD_A).serve_slow_response();

    let x = node.svid("x");
    let mut idle: Vec<_> = (0..10).map(|_| node.connect_mtls(Some(&x), HTTPS_PORT).unwrap()).collect();
    let mut links: Vec<_> = (0..10).map(|_| node.connect_proxy(POD_X)).collect();
    for (tls, link) in idle.iter_mut().zip(&mut links) {
        assert_eq!(tls.round_trip("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").status, 200);
        assert_eq!(link.round_trip("GET http://plain.test:8080/ HTTP/1.1\r\nHost: x\r\n\r\n").status, 200);
    }

    // Connections that have sent nothing yet, and one with a partial hello.
    let _silent: Vec<_> = (0..5).map(|_| node.connect_proxy(POD_X)).collect();
    let mut partial_hello = node.guest(POD_X).connect();
    partial_hello.write_all(&encode_hello(1, false, boot_token(POD_X), "")[..10]).unwrap();
    let mut raw = node.connect_raw();
    raw.write_all(b"x").unwrap();
    let mut last = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
    last.send("GET /v1/orders/slow HTTP/1.1\r\nHost: a\r\n\r\n");
    read_head(&mut last).unwrap();

    // The 2 s hello timeout may already have closed the partial hello.
    let hello_timed_out = || node.audit_records().iter().any(|record| record["reason"] == "bad_hello");
    wait_until("all connections are open", || {
        let open = node.open_connections("x");
        node.open_connections("service-a") == 12 && (open == 16 || open == 15 && hello_timed_out())
    });

    node.terminate();

    // Close the raw stream, which would otherwise stay open until the drain timeout.
    assert!(!matches!(idle[0].read(&mut [0; 8]), Ok(1..)), "the drain should close idle connections");
    drop(raw);
    let open = |workload: &str| node.endpoint(workload).map_or(0, |endpoint| endpoint["connections"].as_u64().unwrap());
    wait_until("only the last response is in flight", || open("service-a") == 1 && open("x") == 0);

    // The process exits as soon as this response ends, before any thread's periodic audit flush.
    release.send(()).unwrap();
    last.read_exact(&mut [0; 4]).unwrap();
    node.wait_exit();
    let records = node.audit_records();
    assert_unique_ids(&records);
    assert_eq!(count(&records, &[("kind", "request")]), 21, "{records:#?}");
    assert_eq!(count(&records, &[("kind", "connection"), ("direction", "egress")]), 16, "{records:#?}");

    // The raw connection is recorded as an `open` and `close` pair instead.
    assert_eq!(count(&records, &[("kind", "connection"), ("direction", "ingress")]), 11, "{records:#?}");
    assert_eq!(count(&records, &[("kind", "open")]), 1);
    assert_eq!(count(&records, &[("kind", "close")]), 1);
}

/// Counts the events that `records` stand for, including those in summaries.
fn total_count(records: &[Value]) -> u64 {
    records.iter().map(|record| record["count"].as_u64().unwrap_or(1)).sum()
}

#[track_caller]
fn assert_max_per_second(records: &[Value], max: usize) {
    let seconds = count_by_second(records);
    assert!(seconds.values().all(|count| *count <= max), "{seconds:?}");
}

/// Counts records per second of their timestamps.
fn count_by_second(records: &[Value]) -> BTreeMap<String, usize> {
    let mut seconds = BTreeMap::new();
    for record in records {
        *seconds.entry(record["time"].as_str().unwrap()[..19].to_owned()).or_default() += 1;
    }
    seconds
}

/// A guest floods the supervisor with a wrong token. Its records are rate limited, summaries account for the rest
/// exactly, and its neighbor loses no records.
#[test]
fn summarizes_denials_over_endpoint_budget() {
    const FLOOD: u64 = 1000;
    let node = Node::start_with(NodeOptions { audit: "denials_per_second = 20", ..NodeOptions::default() });
    let _plain = node.plain_upstream();
    let mut neighbor = node.connect_proxy(POD_B);
    let start = Instant::now();

    for n in 0..FLOOD {
        assert!(node.guest(POD_X).dial(1, [9; 16], "").is_closed());
        if n % 50 == 0 {
            let port = if n == 0 { 8081 } else { 8080 };
            neighbor.send(format!("GET http://plain.test:{port}/{n} HTTP/1.1\r\nHost: plain.test\r\n\r\n"));
            assert_eq!(read_response(&mut neighbor).unwrap().status, if n == 0 { 403 } else { 200 });
        }
    }

    let flood_fields = |kind| [("workload", "x"), ("reason", "wrong_token"), ("kind", kind)];
    let flood_records = |kind| node.audit_matching(|record| has_fields(record, &flood_fields(kind)));
    let summarized = || flood_records("summary").iter().filter_map(|record| record["count"].as_u64()).sum::<u64>();
    wait_until("every denial is recorded", || flood_records("connection").len() as u64 + summarized() >= FLOOD);
    assert_eq!(flood_records("connection").len() as u64 + summarized(), FLOOD);
    assert!(summarized() > 0);
    assert_max_per_second(&flood_records("connection"), 20);

    // Summaries are a second apart, but a busy thread may timestamp one late, so compare against the total elapsed
    // time.
    let summaries = flood_records("summary").len() as u64;
    assert!(summaries <= start.elapsed().as_secs() + 1, "{:?}", count_by_second(&flood_records("summary")));

    let summary = flood_records("summary").remove(0);
    assert_fields(&summary, &[("direction", "egress"), ("verdict", "deny"), ("pod_uid", POD_X)]);
    assert!(["decision_id", "bytes_in", "duration_us"].iter().all(|field| summary[*field].is_null()), "{summary}");
    node.expect_records(20, &[("workload", "b"), ("kind", "request")]);
}

/// Opens `count` concurrent guest connections, sends `payload` on each and waits for all of them to close.
fn connect_concurrently(node: &Node, count: usize, kind: u8, target: &str, payload: &[u8]) {
    let links: Vec<_> = (0..count)
        .map(|_| {
            let mut link = node.guest(POD_X).dial(kind, boot_token(POD_X), target);
            let _ = link.write_all(payload);
            link
        })
        .collect();
    for mut link in links {
        // Half-close only silent connections: a request whose client has disconnected may go unanswered.
        if payload.is_empty() {
            let _ = link.stream.shutdown(std::net::Shutdown::Write);
        }
        let _ = link.stream.read_to_end(&mut Vec::new());
    }
}

#[test]
fn summarizes_denied_connection_flood() {
    const PER_KIND: usize = 120;
    let node = Node::start_with(NodeOptions { audit: "denials_per_second = 20", ..NodeOptions::default() });
    let plain = node.plain_upstream();
    let socks = b"\x05\x01\x00\x05\x01\x00\x03\x0aother.test\x01\xbb";
    connect_concurrently(&node, PER_KIND, 1, "", socks);
    connect_concurrently(&node, PER_KIND, 2, "other.test:443", b"");
    let http = b"GET http://other.test/ HTTP/1.1\r\nHost: other.test\r\nConnection: close\r\n\r\n";
    connect_concurrently(&node, PER_KIND, 1, "", http);
    connect_concurrently(&node, PER_KIND, 1, "", b"");

    let is_from_x = |record: &Value, verdict: &str| has_fields(record, &[("workload", "x"), ("verdict", verdict)]);
    let total = |verdict: &str, kinds: [&str; 2]| {
        let is_match = |record: &Value| is_from_x(record, verdict) && kinds.iter().any(|kind| record["kind"] == *kind);
        total_count(&node.audit_matching(is_match))
    };

    wait_until("every denial is recorded", || total("deny", ["request", "summary"]) >= 3 * PER_KIND as u64);
    wait_until("every connection is recorded", || total("allow", ["connection", "summary"]) >= 4 * PER_KIND as u64);
    assert_eq!(total("deny", ["request", "summary"]), 3 * PER_KIND as u64);
    assert_eq!(total("allow", ["connection", "summary"]), 4 * PER_KIND as u64);

    let records = node.audit_matching(|record| record["workload"] == "x" && record["kind"] != "summary");
    assert_max_per_second(&records, 20);

    // Allowed requests and their connections are never summarized.
    for _ in 0..PER_KIND {
        let mut link = node.connect_proxy(POD_X);
        link.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test\r\nConnection: close\r\n\r\n");
        assert_eq!(read_response(&mut link).unwrap().status, 200);
    }

    node.wait_for_records(PER_KIND, |record| is_from_x(record, "allow") && record["kind"] == "request");
    assert_eq!(plain.received().len(), PER_KIND);

    let is_individual =
        |record: &&Value| is_from_x(record, "allow") && record["kind"] == "connection" && record["bytes_in"].is_u64();
    wait_until("the allowed connections are recorded", || {
        total("allow", ["connection", "summary"]) >= 5 * PER_KIND as u64
    });
    let individual = node.audit_records().iter().filter(is_individual).count();
    assert!(individual >= PER_KIND, "only {individual} connections have an individual record");
}

/// Presence connections are not throttled and return their rate limit token, so only the audit budget bounds their
/// records.
#[test]
fn summarizes_presence_flood() {
    const CONNECTIONS: usize = 120;
    let node = Node::start_with(NodeOptions { audit: "denials_per_second = 20", ..NodeOptions::default() });
    connect_concurrently(&node, CONNECTIONS, 5, "", b"");
    let records_of_x = || node.audit_matching(|record| record["workload"] == "x");
    wait_until("every connection is recorded", || total_count(&records_of_x()) >= CONNECTIONS as u64);
    let records: Vec<_> = records_of_x().into_iter().filter(|record| record["kind"] != "summary").collect();
    assert_max_per_second(&records, 20);
}

/// Denied requests on one connection are throttled to the audit rate, so none needs to be summarized.
#[test]
fn throttles_only_the_denied_client() {
    /// Twelve seconds' worth, which outlasts the neighbor's requests even on a busy machine.
    const FLOOD: usize = 240;
    let node = Node::start_with(NodeOptions { audit: "denials_per_second = 40", ..NodeOptions::default() });
    let _plain = node.plain_upstream();
    let mut flood = node.connect_proxy(POD_X);
    flood.send("GET http://other.test:8080/ HTTP/1.1\r\nHost: other.test\r\n\r\n".repeat(FLOOD));
    let mut responses = flood.duplicate();
    let reader = std::thread::spawn(move || {
        (0..FLOOD).filter(|_| read_response(&mut responses).is_ok_and(|response| response.status == 403)).count()
    });
    let denied = |record: &Value| has_fields(record, &[("workload", "x"), ("kind", "request"), ("verdict", "deny")]);
    wait_until("the flood has started", || node.audit_records().iter().any(denied));

    let mut neighbor = node.connect_proxy(POD_B);
    for _ in 0..20 {
        assert_eq!(neighbor.round_trip("GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test\r\n\r\n").status, 200);
    }

    assert!(!reader.is_finished(), "the flood should still be throttled after the neighbor is served");
    assert_eq!(reader.join().unwrap(), FLOOD);

    let records = node.wait_for_records(FLOOD, denied);
    assert_max_per_second(&records, 20);
    assert_eq!(count(&node.audit_records(), &[("kind", "summary")]), 0);
}

/// Connects to the TCP port from a denied address in a tight loop until `stop` is set.
fn flood_with_denials(node: &Node, stop: &AtomicBool) {
    let address = node.addr(21, RAW_PORT);
    while !stop.load(Ordering::Relaxed) {
        if let Ok(mut stream) = dial(&node.ip(50), &address) {
            let _ = stream.read(&mut [0; 1]);
        }
    }
}

/// The app acts as soon as it has the request head, as many apps do, and the body is then malformed. The request must
/// get its own record, neither marked as denied nor summarized with the concurrent denials.
#[test]
fn records_forwarded_request_with_bad_body() {
    let options = NodeOptions::default().with_limits("service-a", json!({"body_timeout_ms": 500}));
    let node = Node::start_with(NodeOptions { audit: "denials_per_second = 2", ..options });
    node.guest(POD_A).serve(serve_silent);
    let x = node.svid("x");
    let stop = AtomicBool::new(false);
    let chunked = "Transfer-Encoding: chunked\r\n\r\n2\r\nab\r\n";

    // The bytes sent with the head, and the bytes sent after the app has seen it.
    let http1 = [
        (chunked, "ZZ\r\n"),
        (chunked, "2\r\nabc"),
        (chunked, "-1\r\n"),
        (chunked, "2;a=\"\n\"\r\nab\r\n"),
        (chunked, "0\r\nno field\r\n\r\n"),
        (chunked, "0\r\nContent-Length: 5\r\n\r\n"),
        (chunked, "ffffffffffffffffffff\r\n"),
        // The body stalls.
        (chunked, ""),
        ("Content-Length: 10\r\n\r\nabc", ""),
        ("Content-Length: 10\r\n\r\n", ""),
    ];

    let wait_for_head = |path: &str| {
        wait_until("the app receives the head", || node.app_requests().iter().any(|head| head.contains(path)))
    };
    std::thread::scope(|scope| {
        scope.spawn(|| flood_with_denials(&node, &stop));
        for (n, (prefix, suffix)) in http1.iter().enumerate() {
            let path = format!("/v1/orders/h1-{n}-");
            let mut tls = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
            tls.send(format!("POST {path} HTTP/1.1\r\nHost: a\r\n{prefix}"));
            wait_for_head(&path);
            tls.send(suffix);
            let status = tls.read_response().map(|response| response.status);
            assert!(matches!(status, Ok(400 | 408)), "{prefix:?} {suffix:?}: {status:?}");
        }

        for n in 0..4 {
            let path: &'static str = format!("/v1/orders/h2-{n}-").leak();
            let mut h2 = node.connect_h2(&x, HTTPS_PORT);
            h2.headers(1, &[&request_headers("POST", path)[..], &[("content-length", "5")]].concat(), false);
            wait_for_head(path);

            match n {
                0 => h2.data(1, b"more than five", true),
                1 => h2.data(1, b"four", true),
                2 => h2.headers(1, &[("connection", "close")], true),
                _ => h2.reset(1, CANCEL),
            }

            h2.round_trip(3, "GET", "/admin");
        }

        stop.store(true, Ordering::Relaxed);
    });

    let heads = node.app_requests();
    let paths: Vec<_> = heads.iter().filter_map(|head| head.split(' ').nth(1)).collect();
    assert_eq!(paths.len(), http1.len() + 4);

    for path in paths {
        let record = node.expect_record(&[("kind", "request"), ("path", path)]);
        assert!(record["verdict"] == "allow" || record["verdict"] == "error", "{record}");
        assert_eq!(record["rule"], "x-to-a", "{record}");
    }

    wait_until("denials are summarized", || node.audit_records().iter().any(|record| record["kind"] == "summary"));
}

#[test]
fn undelivered_request_is_not_allow() {
    let node = Node::start_with(NodeOptions { workers: 1, ..NodeOptions::default() });
    let x = node.svid("x");
    node.guest(POD_A).stalled.store(true, Ordering::SeqCst);
    let mut tls = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
    tls.send("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n");
    let mut h2 = node.connect_h2(&x, HTTPS_PORT);
    h2.request(1, "GET", "/v1/orders/2");

    // With a single worker, this response proves that both earlier requests are in flight.
    assert_eq!(h2.round_trip(3, "GET", "/admin").status(), 403);
    drop((tls, h2));
    let records =
        node.wait_for_records(2, |record| record["path"].as_str().is_some_and(|path| path.starts_with("/v1/orders/")));
    assert!(records.iter().all(|record| record["verdict"] != "allow" && record["rule"] == "x-to-a"), "{records:#?}");
}

/// Returns a path close to the maximum length.
fn long_path() -> String {
    "p".repeat(8_000)
}

/// Sums record sizes in bytes per second of their timestamps.
fn bytes_by_second(node: &Node) -> BTreeMap<String, usize> {
    let mut seconds = BTreeMap::new();
    for record in node.audit_records() {
        *seconds.entry(record["time"].as_str().unwrap()[..19].to_owned()).or_default() += record.to_string().len();
    }
    seconds
}

#[test]
fn charges_long_denials_by_size() {
    let node = Node::start_with(NodeOptions { audit: "denials_per_second = 20", ..NodeOptions::default() });
    let path = long_path();
    let request = format!("GET http://other.test/{path} HTTP/1.1\r\nHost: other.test\r\nConnection: close\r\n\r\n");
    connect_concurrently(&node, 100, 1, "", request.as_bytes());
    let denied = |record: &Value| has_fields(record, &[("workload", "x"), ("verdict", "deny"), ("reason", "no_grant")]);
    let total = || total_count(&node.audit_matching(denied));
    wait_until("every denial is recorded", || total() >= 100);
    assert_eq!(total(), 100);

    // The budget is 20 records of 512 bytes, which each thread may overshoot by one record.
    let seconds = bytes_by_second(&node);
    assert!(seconds.values().all(|bytes| *bytes < 20 * 512 + 2 * 9_000 + 2_000), "{seconds:?}");
}

#[test]
fn throttles_endpoint_over_byte_budget() {
    const BUDGET: usize = 2_000_000;
    let node = Node::start_with(NodeOptions { audit: "bytes_per_hour = 2000000", ..NodeOptions::default() });
    let plain = node.plain_upstream();
    let size = || std::fs::metadata(node.dir.path().join("audit.jsonl")).unwrap().len() as usize;
    let get = |n: usize| format!("GET http://plain.test:8080/{}{n} HTTP/1.1\r\nHost: plain.test\r\n\r\n", long_path());

    let mut busy = node.connect_proxy(POD_X);
    let mut sent = 0;
    while sent * 9_000 < BUDGET {
        assert_eq!(busy.round_trip(get(sent)).status, 200);
        sent += 1;
    }

    // A few more requests exhaust the budget. After that, each record of this size costs 15 s.
    let mut responses = busy.duplicate();
    busy.send((0..30).map(get).collect::<String>());
    let reader = std::thread::spawn(move || (0..30).take_while(|_| read_response(&mut responses).is_ok()).count());
    node.wait_for_warning("calls of t/x are throttled");
    assert_eq!(node.endpoint("x").unwrap()["audit_budget"], json!({"is_summarized": false, "is_throttled": true}));
    assert!(repeats::counter(&node, "nova_audit_throttled_total", "x") > 0);

    let mut neighbor = node.connect_proxy(POD_B);
    for n in 0..20 {
        neighbor.send(format!("GET http://plain.test:8080/{n} HTTP/1.1\r\nHost: plain.test\r\n\r\n"));
        assert_eq!(read_response(&mut neighbor).unwrap().status, 200);
    }

    assert!(!reader.is_finished(), "x should still be throttled after its neighbor is served");
    assert!(size() < BUDGET + 100_000, "{}", size());

    // Every completed request has its own record, however large: none was summarized.
    let is_from_x =
        |record: &&Value| has_fields(record, &[("workload", "x"), ("kind", "request"), ("verdict", "allow")]);
    wait_until("every completed request is recorded", || node.audit_records().iter().filter(is_from_x).count() >= sent);
    assert!(plain.received().len() >= sent + 20);
    drop((busy, neighbor));
}

#[test]
fn replays_decisions_from_compact_records() {
    let node = Node::start();
    let _plain = node.plain_upstream();
    let _tcp = Upstream::start(&node.addr(80, 5432), |mut stream| drop(stream.write_all(b"hi")));
    let path = long_path();

    let mut tls = node.connect_https();
    let mut link = node.connect_proxy(POD_X);
    for path in ["1", "a%2Fb", &path] {
        tls.round_trip(format!("GET /v1/orders/{path} HTTP/1.1\r\nHost: a\r\n\r\n"));
        tls.round_trip(format!("GET /{path}/admin HTTP/1.1\r\nHost: a\r\n\r\n"));
        for port in [8080, 8081] {
            link.round_trip(format!("GET http://plain.test:{port}/{path} HTTP/1.1\r\nHost: x\r\n\r\n"));
        }
    }

    let mut tunnel = node.open_tunnel(POD_X, "tcp.test:5432");
    tunnel.finish();
    let _ = tunnel.read_remaining();
    let _ = dial(&node.ip(50), &node.addr(21, RAW_PORT)).map(|mut tcp| tcp.read(&mut [0; 1]));
    drop((tls, link, tunnel));
    node.wait_idle(&["x", "service-a"]);

    let has_decision = |record: &Value| record["input_hash"].is_string();
    let records = node.wait_for_records(16, has_decision);
    for record in records {
        let replayed = node.admin(&json!({"op": "replay", "decision_id": record["decision_id"]})).unwrap();
        assert_eq!(replayed["input"], decision_input(&record), "{record}");
        assert_eq!(replayed["then"]["rule"].as_str(), Some(record["rule"].as_str().unwrap_or_default()), "{record}");
        assert!(record["path"].as_str().is_none_or(|path| record.to_string().matches(path).count() == 1), "{record}");
        assert!(record.to_string().len() < record["path"].as_str().map_or(0, str::len) + 900, "{record}");
    }
}

#[test]
fn exits_nonzero_after_losing_records() {
    let link_to_dev_full = |dir: &std::path::Path, _: &_| {
        std::os::unix::fs::symlink("/dev/full", dir.join("audit.jsonl")).unwrap();
    };
    let node = Node::start_with(NodeOptions { prepare: link_to_dev_full, ..NodeOptions::default() });

    // A client without a certificate produces a record.
    drop(node.connect_mtls(None, HTTPS_PORT));
    node.wait_idle(&["service-a"]);
    node.terminate();
    assert_eq!(node.wait_exit(), Some(1));
    assert!(node.log().contains("records could not be written to the audit log"), "{}", node.log());

    // Without lost records, the exit code is 0.
    let node = Node::start();
    node.terminate();
    assert_eq!(node.wait_exit(), Some(0));
}
