//! Budgets for the cost of a request and of an idle connection, in counts that do not depend on the machine's speed.
//!
//! `docs/contributing/testing.md` explains how to change a budget.

use std::fmt::Display;
use std::fs;
use std::io::{self, Read, Write};
use std::path::Path;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_testkit::http::h2::{Event, H2Conn};
use nova_testkit::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, RULES, TlsClient, Upstream, read_request, read_response, wait_until,
};

use crate::grpc::support as grpc;

/// Heap of one idle mTLS connection, including its futures.
const IDLE_CONNECTION_BYTES: i64 = 23_000;
const SAMPLES: usize = 100;
const PROXY_REQUEST: &str = "GET http://plain.test:8080/42 HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n";

/// The cost of one operation.
#[derive(Debug)]
struct Cost {
    allocations: i64,
    allocated_bytes: i64,
    /// On the data thread, without `epoll_wait`, whose count depends on scheduling.
    syscalls: i64,
}

#[test]
#[ignore = "needs root and interop tools (strace)"]
fn mtls_request() {
    let node = start();
    let mut client = node.connect_https();
    let budget = Cost { allocations: 16, allocated_bytes: 5_000, syscalls: 4 };
    assert_cost(&node, &budget, || assert_eq!(client.round_trip(get_order(42)).status, 200));
}

#[test]
#[ignore = "needs root and interop tools (strace)"]
fn uncached_request() {
    let node = start();
    let mut client = node.connect_https();

    // A segment with a dot is not an ID, so no two of these share a decision.
    let mut files = (1000..).map(|number| format!("{number}.json"));
    let budget = Cost { allocations: 55, allocated_bytes: 12_000, syscalls: 4 };
    assert_cost(&node, &budget, || assert_eq!(client.round_trip(get_order(files.next().unwrap())).status, 200));
}

#[test]
#[ignore = "needs root and interop tools (strace)"]
fn request_with_new_id() {
    let node = start();
    let mut client = node.connect_https();
    let mut ids = 1000..;
    let budget = Cost { allocations: 18, allocated_bytes: 5_500, syscalls: 4 };
    assert_cost(&node, &budget, || assert_eq!(client.round_trip(get_order(ids.next().unwrap())).status, 200));
}

#[test]
#[ignore = "needs root and interop tools (strace)"]
fn grpc_call() {
    let node = start();
    node.guest(POD_A).serve(|link, _| {
        let Ok(mut h2) = H2Conn::server(Corked(link, Vec::new())) else { return };
        h2.auto_window_update = false;

        while let Ok(event) = h2.next_event() {
            if let Event::Data { stream, end: true, .. } = event {
                h2.headers(stream, grpc::OK_HEAD, false);
                h2.data(stream, &grpc::message("response"), false);
                h2.headers(stream, &[("grpc-status", "0")], true);
            }
        }
    });

    let tls = node.connect_alpn(&node.svid("x"), grpc::GRPC_PORT, &["h2"]).unwrap();
    let mut h2 = H2Conn::client(Corked(tls, Vec::new()));
    let mut streams = (1..).step_by(2);
    h2.auto_window_update = false;
    assert_cost(&node, &Cost { allocations: 46, allocated_bytes: 10_500, syscalls: 4 }, || {
        let stream = streams.next().unwrap();
        h2.headers(stream, &grpc::head(grpc::GET, &[]), false);
        h2.data(stream, &grpc::message("request"), true);
        assert_eq!(h2.read_response(stream).body, grpc::message("response"));
    });
}

#[test]
#[ignore = "needs root and interop tools (strace)"]
fn egress_request() {
    let node = start();
    let _upstream = Upstream::http(&node.addr(80, 8080));
    let mut client = node.connect_proxy(POD_X);
    let budget = Cost { allocations: 20, allocated_bytes: 5_000, syscalls: 4 };
    assert_cost(&node, &budget, || assert_eq!(client.round_trip(PROXY_REQUEST).status, 200));
}

#[test]
fn idle_connections_release_buffers_and_resume() {
    let node = start();
    let mut clients = idle_clients(&node);
    let large =
        format!("PUT /v1/orders/1 HTTP/1.1\r\nhost: a\r\nX: {0}\r\nContent-Length: 9000\r\n\r\n{0}", "x".repeat(9000));
    assert_eq!(clients[0].round_trip(large).status, 200);
    assert_eq!(
        clients[1].round_trip(get_order(1) + "DELETE / HTTP/1.1\r\nhost: a\r\n\r\nGET / HTTP/1.1\n").status,
        200
    );
    assert_eq!([(); 2].map(|()| read_response(&mut clients[1]).unwrap().status), [403, 400]);
    assert_eq!(clients[2].round_trip("GET / HTTP/1.1\r\nHost : a\r\n\r\n").status, 400);

    // Rejected connections linger, and would otherwise be revoked too.
    clients.drain(1..3);
    node.expect_records(2, &[("kind", "connection"), ("reason", "malformed")]);
    node.publish(RULES);
    assert_eq!(clients[3].round_trip(get_order(1)).status, 200);

    node.publish("rules: []");
    node.expect_records(clients.len(), &[("kind", "connection"), ("close", "policy_revoked")]);
}

#[test]
fn released_connections_drain() {
    let node = start();
    let clients = idle_clients(&node);
    node.drain("service-a");
    node.expect_records(clients.len(), &[("kind", "connection"), ("direction", "ingress"), ("close", "done")]);
}

/// Opens mTLS connections, and waits until their memory is within the budget for idle ones.
fn idle_clients(node: &Node) -> Vec<TlsClient> {
    let svid = node.svid("x");
    let connect = |id| {
        let mut client = node.connect_mtls(Some(&svid), HTTPS_PORT).unwrap();
        assert_eq!(client.round_trip(get_order(id)).status, 200);
        client
    };

    let mut clients = vec![connect(1)];
    let [.., before] = heap_counters(node);
    clients.extend([1; 100].map(connect));

    wait_until("idle connections to release memory", || {
        let bytes = (heap_counters(node)[2] - before) / 100;
        println!("{bytes} bytes per connection");
        (1..=IDLE_CONNECTION_BYTES).contains(&bytes)
    });

    clients
}

fn get_order(id: impl Display) -> String {
    format!("GET /v1/orders/{id} HTTP/1.1\r\nHost: a\r\nUser-Agent: test\r\nAccept: */*\r\n\r\n")
}

fn start() -> Node {
    let env = vec![("LD_PRELOAD", "DIR/count_allocations.so"), ("HEAP_COUNTERS", "DIR/heap")];
    let prepare = |dir: &Path, _: &_| {
        fs::write(dir.join("count_allocations.c"), include_str!("count_allocations.c")).unwrap();
        let args = ["-shared", "-fPIC", "-o", "count_allocations.so", "count_allocations.c"];
        assert!(Command::new("cc").args(args).current_dir(dir).status().unwrap().success());
    };

    let node = Node::start_with(NodeOptions { workers: 1, log: "warn", env, prepare, ..grpc::options() });
    node.guest(POD_A).serve(|mut link, _| {
        while read_request(&mut link).is_ok() {
            link.send("HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 2\r\n\r\nok");
        }
    });

    node
}

fn assert_cost(node: &Node, budget: &Cost, mut operation: impl FnMut()) {
    let [allocations, allocated_bytes, _] = min_increase(node, &mut operation, || heap_counters(node));
    let cost = Cost { allocations, allocated_bytes, syscalls: syscall_cost(node, operation) };
    println!("{cost:?}");
    let is_within_budget = (1..=budget.allocations).contains(&cost.allocations)
        && cost.allocated_bytes <= budget.allocated_bytes
        && (1..=budget.syscalls).contains(&cost.syscalls);
    assert!(is_within_budget, "measured {cost:?}, but the budget is {budget:?}");
}

/// Repeats `operation`, and returns the smallest increase of each counter.
///
/// Warm-up and periodic work only add to a sample. On a busy machine they affect most samples, so the mean and the
/// median would depend on the load.
fn min_increase<const N: usize>(node: &Node, mut operation: impl FnMut(), counters: impl Fn() -> [i64; N]) -> [i64; N] {
    let stat = format!("/proc/{}/stat", data_thread(node));
    let snapshots = [(); SAMPLES + 1].map(|()| {
        operation();
        // The client can have its response before the supervisor has finished with the request.
        wait_until("the data thread to sleep", || fs::read_to_string(&stat).unwrap().contains(") S "));
        counters()
    });

    std::array::from_fn(|counter| {
        let increases = snapshots.windows(2).map(|pair| pair[1][counter] - pair[0][counter]);
        increases.min().unwrap()
    })
}

/// Returns the allocations, allocated bytes and live bytes so far.
fn heap_counters(node: &Node) -> [i64; 3] {
    let bytes = fs::read(node.dir.path().join("heap")).unwrap();
    [0, 1, 2].map(|counter| i64::from_ne_bytes(bytes.as_chunks().0[counter]))
}

/// Returns the number of syscalls that the data thread makes for `operation`.
fn syscall_cost(node: &Node, operation: impl FnMut()) -> i64 {
    let thread = data_thread(node);
    let trace = node.dir.path().join("syscalls");
    let mut strace = Command::new("strace").args(["-qq", "-p", &thread, "-o"]).arg(&trace).spawn().unwrap();
    wait_until("strace to attach", || fs::read(&trace).is_ok_and(|trace| trace.contains(&b'\n')));

    let [syscalls] = min_increase(node, operation, || [count_syscalls(&trace)]);

    kill(Pid::from_raw(strace.id().cast_signed()), Signal::SIGTERM).unwrap();
    strace.wait().unwrap();

    syscalls
}

/// Returns the number of syscalls in strace's output so far.
fn count_syscalls(trace: &Path) -> i64 {
    // The last two depend on the host: on its clock source, and on whether it has `SO_PASSRIGHTS`.
    let is_counted = |line: &&str| {
        !["epoll_wait", "epoll_pwait", "clock_gettime", "MSG_PEEK"].iter().any(|text| line.contains(text))
    };

    let count = fs::read_to_string(trace).unwrap().lines().filter(is_counted).count();
    count.try_into().unwrap()
}

fn data_thread(node: &Node) -> String {
    let mut threads = fs::read_dir(format!("/proc/{}/task", node.pid)).unwrap().flatten();
    let thread = threads.find(|thread| fs::read(thread.path().join("comm")).is_ok_and(|name| name == b"data-0\n"));
    thread.unwrap().file_name().into_string().unwrap()
}

/// A stream that sends its output in one write before each read, so that the peer's reads do not depend on timing.
struct Corked<S>(S, Vec<u8>);

impl<S: Read + Write> Read for Corked<S> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.0.write_all(&std::mem::take(&mut self.1))?;
        self.0.read(buf)
    }
}

impl<S> Write for Corked<S> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.1.write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
