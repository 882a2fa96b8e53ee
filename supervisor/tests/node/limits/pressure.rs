//! Resource exhaustion. Without file descriptors or log space, the supervisor neither spins nor exits: it reports not
//! ready, then recovers.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use nova_testkit::http::h2::{Event, find_field};
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, RAW_PORT, TIMEOUT, dial, has_fields, read_request, serve_echo, wait_until,
};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::{Value, json};

/// Sets the supervisor's soft `RLIMIT_NOFILE` and returns the previous value.
fn set_nofile_limit(node: &Node, soft_limit: Option<u64>) -> Option<u64> {
    let pid = Pid::from_raw(i32::try_from(node.pid).unwrap());
    let hard_limit = rustix::process::getrlimit(Resource::Nofile).maximum;
    let limit = Rlimit { current: soft_limit, maximum: hard_limit };
    prlimit(pid, Resource::Nofile, limit).unwrap().current
}

/// Returns the supervisor's lowest free descriptor number. With this as its limit, it cannot open another.
///
/// Samples for several seconds so that short-lived descriptors, such as those of health checks, are not counted. On a
/// busy machine their close can be delayed that long.
fn lowest_free_fd(node: &Node) -> u64 {
    let is_free = |fd: &u64| !std::fs::exists(format!("/proc/{}/fd/{fd}", node.pid)).expect("this test requires root");
    let sample = |_| {
        std::thread::sleep(Duration::from_millis(5));
        (0..).find(is_free).unwrap()
    };
    (0..800).map(sample).min().unwrap()
}

/// Returns the user and system CPU time that the supervisor has used.
pub(crate) fn cpu_time(node: &Node) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", node.pid)).unwrap();
    let fields: Vec<_> = stat[stat.rfind(')').unwrap() + 2..].split(' ').collect();
    let ticks: u64 = fields[11..13].iter().map(|field| field.parse::<u64>().unwrap()).sum();
    let hertz = rustix::param::clock_ticks_per_second();
    Duration::from_millis(ticks * 1000 / hertz)
}

/// An admin socket client that connects before the limit is lowered, so its requests neither use nor free a descriptor.
struct AdminClient(BufReader<UnixStream>);

impl AdminClient {
    fn connect(node: &Node) -> Self {
        let stream = UnixStream::connect(node.dir.path().join("admin.sock")).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(BufReader::new(stream))
    }

    fn ready(&mut self) -> Value {
        writeln!(self.0.get_mut(), "{}", json!({"op": "ready"})).unwrap();
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        serde_json::from_str::<Value>(&line).unwrap()["result"].take()
    }

    fn can_accept(&mut self) -> bool {
        can_accept(&self.ready())
    }
}

fn can_accept(ready: &Value) -> bool {
    let check = ready["checks"].as_array().unwrap().iter().find(|check| check["name"] == "accept");
    let ok = check.unwrap()["ok"] == true;
    assert!(ok || ready["ready"] == false, "{ready}");
    ok
}

fn is_served(mut client: TcpStream) -> bool {
    let mut echoed = [0; 5];
    client.write_all(b"hello").and_then(|()| client.read_exact(&mut echoed)).is_ok() && &echoed == b"hello"
}

#[test]
#[ignore = "stress: needs root and a free CPU core"]
fn backs_off_and_recovers_from_fd_exhaustion() {
    let node = Node::start();
    node.guest(POD_A).serve(serve_echo);
    let mut admin = AdminClient::connect(&node);
    assert!(is_served(node.connect_raw()) && admin.can_accept());
    node.wait_idle(&["service-a"]);
    let original_limit = set_nofile_limit(&node, Some(lowest_free_fd(&node)));
    let queued: Vec<_> = (0..6).map(|_| node.connect_raw()).collect();
    wait_until("the accept check fails", || !admin.can_accept());

    let before = cpu_time(&node);
    let start = Instant::now();
    std::thread::sleep(Duration::from_secs(2));
    let used = cpu_time(&node) - before;
    assert!(used < start.elapsed() * 3 / 20, "accept loop is spinning: {used:?} of CPU time in {:?}", start.elapsed());
    assert!(!admin.can_accept(), "the check must fail while descriptors are exhausted");

    set_nofile_limit(&node, original_limit);
    wait_until("the accept check recovers", || admin.can_accept() && admin.ready()["ready"] == true);
    assert!(queued.into_iter().all(is_served), "queued connections must be served");
    node.wait_idle(&["service-a"]);
    let log = node.log();
    let occurrences = log.matches("cannot accept connections").count();
    assert!((1..=4).contains(&occurrences), "expected a rate-limited warning, found {occurrences}:\n{log}");
}

#[test]
#[ignore = "stress: needs root and a free CPU core"]
fn retries_app_dial_on_fd_exhaustion() {
    let node = Node::start();
    node.guest(POD_A).serve(serve_echo);
    assert!(is_served(node.connect_raw()));

    node.wait_idle(&["service-a"]);
    let free = lowest_free_fd(&node);
    let original_limit = set_nofile_limit(&node, Some(free + 1));
    let client = node.connect_raw();
    wait_until("the last descriptor is in use", || {
        std::path::Path::new(&format!("/proc/{}/fd/{free}", node.pid)).exists()
    });

    // Long enough for the supervisor to dial and fail.
    std::thread::sleep(Duration::from_millis(300));
    set_nofile_limit(&node, original_limit);
    assert!(is_served(client), "the connection must survive a brief shortage");
}

#[test]
#[ignore = "stress: needs root and a free CPU core"]
fn serves_admin_socket_without_free_fds() {
    let node = Node::start();
    node.wait_idle(&["service-a"]);
    set_nofile_limit(&node, Some(lowest_free_fd(&node)));

    for _ in 0..3 {
        let ready = node.ready();
        assert!(can_accept(&ready), "no accept has failed without clients: {ready}");
    }

    assert!(node.log().contains("failed to accept a client on the admin socket"), "the limit was reached");
}

#[test]
#[ignore = "stress: needs root and a free CPU core"]
fn reloads_endpoints_after_fd_exhaustion() {
    let node = Node::start();
    node.wait_idle(&["service-a"]);
    let original_limit = set_nofile_limit(&node, Some(lowest_free_fd(&node)));
    node.drain("b");
    wait_until("the reload fails", || node.log().contains("endpoints file rejected"));
    set_nofile_limit(&node, original_limit);
    wait_until("the reload is retried", || node.stage("b").as_deref() != Some("serving"));
    let log = node.log();
    assert!(log.contains("raise the open file limit") && !log.contains("user read access"), "{log}");
}

#[test]
#[ignore = "stress: needs root and a free CPU core"]
fn limits_h2_streams_to_endpoint_fd_share() {
    // With 256 descriptors and three endpoints, each has 16 reserved connections, 48 shared ones and 10 spare
    // descriptors.
    let node = Node::start_with(NodeOptions { max_fds: Some(256), ..NodeOptions::default() });
    let counts = || node.ready()["connections"].clone();

    node.guest(POD_A).serve(|mut link, app| {
        if let Ok(request) = read_request(&mut link) {
            app.record(&request);
            let _ = link.read_remaining();
        }
    });

    let mut greedy = node.connect_h2(&node.svid("x"), HTTPS_PORT);
    for stream in 0..100 {
        greedy.request(2 * stream + 1, "GET", "/v1/orders/1");
    }

    // The first stream is covered by the client's own connection, which takes one of the 64.
    let capacity = 1 + 10 + 63;
    let mut rejected = 0;
    while rejected < 100 - capacity {
        if let Event::Headers { fields, .. } = greedy.next_event().unwrap() {
            assert_eq!(find_field(&fields, ":status"), Some("503"), "{fields:?}");
            rejected += 1;
        }
    }

    wait_until("the remaining streams reach the app", || node.app_requests().len() == capacity);
    assert!(node.fd_count() < 256 - 32, "{}", node.fd_count());

    let is_limit_record = |record: &Value| {
        has_fields(record, &[("reason", "limit_process"), ("workload", "service-a"), ("kind", "request")])
    };
    node.wait_for_records(100 - capacity, is_limit_record);
    let other_clients: Vec<_> = (0..16).map(|_| dial(&node.ip(98), &node.addr(31, HTTPS_PORT)).unwrap()).collect();
    wait_until("the other endpoint gets its reserved share", || node.open_connections("b") == 16);
    drop((greedy, other_clients));
    wait_until("all reservations are released", || {
        node.open_connections("service-a") == 0 && counts()["shared_open"] == 0
    });
    let mut new_client = node.connect_h2(&node.svid("x"), HTTPS_PORT);
    new_client.request(1, "GET", "/v1/orders/2");
    wait_until("a new request reaches the app", || node.app_requests().len() == capacity + 1);
}

/// Returns whether a new connection is served, tolerating a reset at any point.
fn can_connect_and_echo(node: &Node) -> bool {
    node.connect_tcp(RAW_PORT).is_ok_and(is_served)
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn survives_audit_log_size_limit() {
    let node = Node::start();
    node.guest(POD_A).serve(serve_echo);
    assert!(is_served(node.connect_raw()));

    let pid = Pid::from_raw(i32::try_from(node.pid).unwrap());
    let original_limit = rustix::process::getrlimit(Resource::Fsize);
    prlimit(pid, Resource::Fsize, Rlimit { current: Some(1), maximum: original_limit.maximum }).unwrap();
    wait_until("connections are rejected while the audit log is unwritable", || !can_connect_and_echo(&node));
    assert_eq!(node.ready()["ready"], false);

    prlimit(pid, Resource::Fsize, original_limit).unwrap();
    wait_until("the supervisor recovers", || can_connect_and_echo(&node));
}

/// Returns the supervisor's resident set size in KiB.
pub(crate) fn resident_kib(node: &Node) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid)).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn frees_unread_responses_on_close() {
    const MIB: u64 = 1024;
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, _| {
        while read_request(&mut link).is_ok() {
            let chunk = vec![b'x'; 1 << 20];
            link.send("HTTP/1.1 200 OK\r\nContent-Length: 8388608\r\n\r\n");
            while link.write_all(&chunk).is_ok() {}
        }
    });

    let x = node.svid("x");
    // Sampled once: when a round ends, its memory is still being returned.
    let baseline = resident_kib(&node);

    // Run twice, because allocators tend to retain more memory after the first peak.
    for _ in 0..2 {
        let mut clients = Vec::new();
        wait_until("enough responses are buffered", || {
            let mut client = node.connect_mtls(Some(&x), HTTPS_PORT).unwrap();
            client.send("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n");
            clients.push(client);

            resident_kib(&node) > baseline + 50 * MIB
        });

        drop(clients);
        wait_until("the buffers are freed", || resident_kib(&node) < baseline + 25 * MIB);
    }
}
