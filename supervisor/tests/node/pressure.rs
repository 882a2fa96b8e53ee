//! No descriptors left, or no room for the log: nothing spins or ends, the node says that it is not ready, and serves again
//! afterwards.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use nova_testkit::h2::{Event, find_field};
use nova_testkit::{POD_A, HTTPS_PORT, Node, NodeOptions, RAW_PORT, has_fields, read_request, wait_until};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::{Value, json};

/// Sets the supervisor's limit of open files; the former one comes back.
fn set_nofile_limit(node: &Node, soft_limit: Option<u64>) -> Option<u64> {
    let pid = Pid::from_raw(i32::try_from(node.pid).expect("a pid"));
    let hard_limit = rustix::process::getrlimit(Resource::Nofile).maximum;
    let limit = Rlimit { current: soft_limit, maximum: hard_limit };
    prlimit(pid, Resource::Nofile, limit).expect("our own child").current
}

/// The lowest number that no descriptor of the supervisor has, also not for a moment as that of a health check: with this
/// limit it gets no other one. A busy machine may hold up for seconds who is about to close one.
fn lowest_free_fd(node: &Node) -> u64 {
    let is_free = |fd: &u64| !std::fs::exists(format!("/proc/{}/fd/{fd}", node.pid)).expect("this test needs root");
    let sample = |_| {
        std::thread::sleep(Duration::from_millis(5));
        (0..).find(is_free).expect("some number")
    };
    (0..800).map(sample).min().expect("looked")
}

/// CPU time that the supervisor has used.
pub(crate) fn cpu_time(node: &Node) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", node.pid)).expect("it runs");
    let fields: Vec<_> = stat[stat.rfind(')').expect("a name") + 2..].split(' ').collect();
    let ticks: u64 = fields[11..13].iter().map(|field| field.parse::<u64>().expect("a number")).sum();
    let hertz = rustix::param::clock_ticks_per_second();
    Duration::from_millis(ticks * 1000 / hertz)
}

/// An operator who was connected before the lack: asking takes no descriptor, so it leaves none behind either.
struct AdminClient(BufReader<UnixStream>);

impl AdminClient {
    fn connect(node: &Node) -> Self {
        let stream = UnixStream::connect(node.dir.path().join("admin.sock")).expect("connected");
        stream.set_read_timeout(Some(nova_testkit::TIMEOUT)).expect("set");
        Self(BufReader::new(stream))
    }

    fn ready(&mut self) -> Value {
        writeln!(self.0.get_mut(), "{}", json!({"op": "ready"})).expect("asked");
        let mut line = String::new();
        self.0.read_line(&mut line).expect("an answer");
        serde_json::from_str::<Value>(&line).expect("JSON")["result"].take()
    }

    fn can_accept(&mut self) -> bool {
        can_accept(&self.ready())
    }
}

fn can_accept(ready: &Value) -> bool {
    let check = ready["checks"].as_array().expect("checks").iter().find(|check| check["name"] == "accept");
    let ok = check.expect("the check")["ok"] == true;
    assert!(ok || ready["ready"] == false, "{ready}");
    ok
}

fn connect_raw(node: &Node) -> TcpStream {
    nova_testkit::dial(&node.ip(99), &format!("{}:{RAW_PORT}", node.ip(21))).expect("the kernel accepts")
}

fn is_served(mut client: TcpStream) -> bool {
    let mut echoed = [0; 5];
    client.write_all(b"hello").and_then(|()| client.read_exact(&mut echoed)).is_ok() && &echoed == b"hello"
}

#[test]
#[ignore = "stress: needs root and a free CPU core"]
fn backs_off_and_recovers_from_fd_exhaustion() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, _| {
        let mut message = [0; 5];
        if link.read_exact(&mut message).is_ok() {
            link.send(message);
        }
        let _ = link.read_remaining();
    });
    let mut admin = AdminClient::connect(&node);
    assert!(is_served(connect_raw(&node)) && admin.can_accept());
    wait_until("it is idle", || node.open_connections("service-a") == 0);
    let original_limit = set_nofile_limit(&node, Some(lowest_free_fd(&node)));
    let queued: Vec<_> = (0..6).map(|_| connect_raw(&node)).collect();
    wait_until("it cannot accept", || !admin.can_accept());

    let (before, start) = (cpu_time(&node), Instant::now());
    std::thread::sleep(Duration::from_secs(2));
    let used = cpu_time(&node) - before;
    assert!(used < start.elapsed() * 3 / 20, "{used:?} of {:?}: it spins", start.elapsed());
    assert!(!admin.can_accept(), "as long as the lack lasts");

    set_nofile_limit(&node, original_limit);
    wait_until("it can accept again", || admin.can_accept() && admin.ready()["ready"] == true);
    assert!(queued.into_iter().all(is_served), "who waited was not lost");
    wait_until("nothing is left open", || node.open_connections("service-a") == 0);
    let log = node.log();
    let occurrences = log.matches("connections cannot be accepted").count();
    assert!((1..=4).contains(&occurrences), "{occurrences} times, and not at each try:\n{log}");
}

#[test]
#[ignore = "stress: needs root and a free CPU core"]
fn retries_app_dial_on_fd_exhaustion() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, _| {
        let mut message = [0; 5];
        if link.read_exact(&mut message).is_ok() {
            link.send(message);
        }
        let _ = link.read_remaining();
    });
    assert!(is_served(connect_raw(&node)));
    wait_until("it is idle", || node.open_connections("service-a") == 0);
    let free = lowest_free_fd(&node);
    let original_limit = set_nofile_limit(&node, Some(free + 1));
    let client = connect_raw(&node);
    wait_until("it has the last one", || std::path::Path::new(&format!("/proc/{}/fd/{free}", node.pid)).exists());
    // Long enough for the supervisor to dial and fail.
    std::thread::sleep(Duration::from_millis(300));
    set_nofile_limit(&node, original_limit);
    assert!(is_served(client), "the lack was over in a moment");
}

#[test]
#[ignore = "stress: needs root and a free CPU core"]
fn serves_admin_socket_without_free_fds() {
    let node = Node::start();
    wait_until("it is idle", || node.open_connections("service-a") == 0);
    set_nofile_limit(&node, Some(lowest_free_fd(&node)));
    for _ in 0..3 {
        let ready = node.admin(&json!({"op": "ready"})).expect("an answer");
        assert!(can_accept(&ready), "nobody calls, so nothing is missing: {ready}");
    }
    assert!(node.log().contains("the operator's socket cannot accept a client"), "the limit was reached");
}

#[test]
#[ignore = "stress: needs root and a free CPU core"]
fn reloads_endpoints_after_fd_exhaustion() {
    let node = Node::start();
    wait_until("it is idle", || node.open_connections("service-a") == 0);
    let original_limit = set_nofile_limit(&node, Some(lowest_free_fd(&node)));
    node.drain("b");
    wait_until("the change cannot be read", || node.log().contains("endpoints file refused"));
    set_nofile_limit(&node, original_limit);
    wait_until("it is followed all the same", || node.stage("b").as_deref() != Some("serving"));
    let log = node.log();
    assert!(
        log.contains("raise the limit of open files") && !log.contains("let the supervisor's user read it"),
        "{log}"
    );
}

#[test]
#[ignore = "stress: needs root and a free CPU core"]
fn limits_h2_streams_to_endpoint_fd_share() {
    // Of 256 files an endpoint of three has 16 connections of its own, 48 that all share, and 10 spare descriptors.
    let node = Node::start_with(NodeOptions { max_fds: Some(256), ..NodeOptions::default() });
    let counts = || node.admin(&json!({"op": "ready"})).expect("an answer")["connections"].clone();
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
    // One comes with the caller's place, which is one of the 64.
    let capacity = 1 + 10 + 63;
    let mut rejected = 0;
    while rejected < 100 - capacity {
        if let Event::Headers { fields, .. } = greedy.next_event().expect("an answer") {
            assert_eq!(find_field(&fields, ":status"), Some("503"), "{fields:?}");
            rejected += 1;
        }
    }
    wait_until("the others are there", || node.guest(POD_A).app.requests().len() == capacity);
    assert!(node.fd_count() < 256 - 32, "{}", node.fd_count());
    let is_limit_record =
        |record: &Value| has_fields(record, &[("reason", "limit_process"), ("workload", "service-a"), ("kind", "request")]);
    node.wait_for_records(100 - capacity, is_limit_record);
    let other_clients: Vec<_> = (0..16)
        .map(|_| nova_testkit::dial(&node.ip(98), &format!("{}:{HTTPS_PORT}", node.ip(31))).expect("connected"))
        .collect();
    wait_until("the quiet one has its share", || node.open_connections("b") == 16);
    drop((greedy, other_clients));
    wait_until("all are given back", || node.open_connections("service-a") == 0 && counts()["shared_open"] == 0);
    let mut new_client = node.connect_h2(&node.svid("x"), HTTPS_PORT);
    new_client.request(1, "GET", "/v1/orders/2");
    wait_until("it is served again", || node.guest(POD_A).app.requests().len() == capacity + 1);
}

/// As a caller sees it who may be reset at any moment.
fn can_connect_and_echo(node: &Node) -> bool {
    nova_testkit::dial(&node.ip(99), &format!("{}:{RAW_PORT}", node.ip(21))).is_ok_and(is_served)
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn survives_audit_log_size_limit() {
    let node = Node::start();
    node.guest(POD_A).serve(|mut link, _| {
        let mut message = [0; 5];
        if link.read_exact(&mut message).is_ok() {
            link.send(message);
        }
        let _ = link.read_remaining();
    });
    assert!(is_served(connect_raw(&node)));
    let pid = Pid::from_raw(i32::try_from(node.pid).expect("a pid"));
    let original_limit = rustix::process::getrlimit(Resource::Fsize);
    prlimit(pid, Resource::Fsize, Rlimit { current: Some(1), maximum: original_limit.maximum }).expect("our own child");
    wait_until("calls are refused for want of a record", || !can_connect_and_echo(&node));
    assert_eq!(node.admin(&json!({"op": "ready"})).expect("it still runs")["ready"], false);
    prlimit(pid, Resource::Fsize, original_limit).expect("our own child");
    wait_until("it serves again", || can_connect_and_echo(&node));
}

/// Memory of the supervisor, in KiB.
pub(crate) fn resident_kib(node: &Node) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid)).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a field");
    line.trim().trim_end_matches(" kB").parse().expect("a number")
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
    // An allocator keeps more after it has seen the first time.
    for _ in 0..2 {
        let before = resident_kib(&node);
        let clients: Vec<_> = (0..250)
            .map(|_| {
                let mut tls = node.connect_mtls(Some(&x), HTTPS_PORT).expect("connected");
                tls.send("GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n");
                tls
            })
            .collect();
        wait_until("the answers wait", || resident_kib(&node) > before + 40 * MIB);
        drop(clients);
        wait_until("their memory is given back", || resident_kib(&node) < before + 25 * MIB);
    }
}
