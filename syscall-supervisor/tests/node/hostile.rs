//! Tests with hostile guests that impersonate, flood or send malformed messages.

use std::io::Write;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nova_proto::hello::HelloKind;
use nova_proto::syscalls::{ExecFile, ExecTarget, MAX_MESSAGE_LEN, SyscallRequest, SyscallResponse};
use nova_testkit::wait_until;

use crate::test_node::{EPERM, GETPID, NodeOptions, POD_A, POD_B, SYSLOG, TOKEN, TestNode, X86_64};

/// Upper bound on the duration of a flood. The test fails if the flood is incomplete by then.
const FLOOD_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn identifies_guest_by_socket() {
    let node = TestNode::allowing_getpid(NodeOptions::default());
    // Both pods have the same token.
    assert_eq!([POD_A, POD_B].map(|pod| node.connect_guest(pod).syscall(GETPID)), [0, EPERM]);
    assert!(node.connect_guest_with(POD_A, [8; 16], HelloKind::Syscalls).is_closed());
    assert_eq!(node.wait_for_record(&["wrong_token"])["pod_uid"], POD_A);
    assert!(node.connect_guest_with(POD_A, TOKEN, HelloKind::Presence).is_closed());
    assert_eq!(node.wait_for_record(&["bad_hello"])["pod_uid"], POD_A);
}

#[test]
fn logs_rejection_in_connection_span() {
    let node = TestNode::new(NodeOptions::default());
    assert!(node.connect_guest_with(POD_A, *b"wrong-boot-token", HelloKind::Syscalls).is_closed());

    let log = || std::fs::read_to_string(node.path("errors")).unwrap();
    wait_until("the rejection to be logged", || log().contains("wrong_token"));
    let log = log();
    let line = log.lines().find(|line| line.contains("wrong_token")).unwrap();
    let span = &serde_json::from_str::<serde_json::Value>(line).unwrap()["spans"][0];
    assert!(span["pod_uid"] == POD_A && span["connection_id"].is_u64(), "{line}");
    assert!(!log.contains("wrong-boot-token"), "{log}");
}

#[test]
fn rejects_peer_with_wrong_uid() {
    let node = TestNode::new(NodeOptions::default());
    node.write_endpoints(&format!(", vmm_uid: {}", nix::unistd::getuid().as_raw() + 1));

    // The first call may still reach the previous endpoint, which closes its connections.
    wait_until("the connection to be rejected", || {
        let is_rejected = node.connect_guest(POD_B).try_syscall(GETPID, None).is_err();
        is_rejected && !node.audit_records(&["wrong_peer", POD_B]).is_empty()
    });
    assert_eq!(node.connect_guest(POD_A).syscall(GETPID), EPERM, "the other pod should be unaffected");
}

#[test]
#[ignore = "stress: needs a free CPU core"]
fn serves_neighbour_during_syscall_flood() {
    let node = TestNode::new(NodeOptions { audit: "bytes_per_hour = 65536", ..NodeOptions::default() });
    node.approve("b", 1, &["getpid"]);
    let stop = AtomicBool::new(false);

    let responses = AtomicU64::new(0);
    let started = Instant::now();
    let mut latencies = std::thread::scope(|scope| {
        scope.spawn(|| flood(&node, &stop, &responses));
        let mut guest = node.connect_guest(POD_B);
        let mut latencies = Vec::new();

        // Exceed the flooder's burst allowance, and take enough samples that a loaded machine cannot skew the
        // percentile.
        while (responses.load(Ordering::Relaxed) < 15_000 || latencies.len() < 100) && started.elapsed() < FLOOD_TIMEOUT
        {
            let sent_at = Instant::now();
            assert_eq!(guest.syscall(GETPID), 0);
            latencies.push(sent_at.elapsed());
        }

        stop.store(true, Ordering::Relaxed);
        latencies
    });

    let responses = responses.into_inner();
    latencies.sort();
    let p90 = latencies[latencies.len() * 9 / 10];
    nova_testkit::latency::report("p90 during a syscall flood", p90, Duration::from_secs(1));
    let max_responses = 5_000 * (started.elapsed().as_secs() + 3);
    assert!((15_000..max_responses).contains(&responses), "{responses} responses in {:?}", started.elapsed());

    let audit_bytes: usize =
        node.audit_records(&["\"pod_uid\":\"pod-a\""]).iter().map(|record| record.to_string().len()).sum();
    assert!(audit_bytes < 2 * 65_536, "{audit_bytes} bytes");
}

/// Sends `execve` requests for distinct paths, pipelined in batches of 100.
fn flood(node: &TestNode, stop: &AtomicBool, responses: &AtomicU64) {
    let mut guest = node.connect_guest(POD_A);
    let started = Instant::now();
    while !stop.load(Ordering::Relaxed) && started.elapsed() < FLOOD_TIMEOUT {
        let mut requests = Vec::new();
        let before = responses.load(Ordering::Relaxed);
        for index in 0..100 {
            let path = format!("/tmp/{before}-{index}").into_bytes();
            let target = ExecTarget { files: vec![ExecFile { path, sha256: None }], ..ExecTarget::default() };
            requests.extend(guest.syscall_request(59, Some(target)).encode());
        }

        guest.stream.write_all(&requests).unwrap();
        for _ in 0..100 {
            assert!(matches!(guest.read_response(), Ok(SyscallResponse::Verdict { errno: EPERM, .. })));
            responses.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[test]
fn closes_connection_on_malformed_message() {
    let node = TestNode::allowing_getpid(NodeOptions::default());
    let too_long = u32::try_from(MAX_MESSAGE_LEN + 1).unwrap().to_be_bytes().to_vec();
    for garbage in [too_long, vec![0; 8], vec![0, 0, 0, 1, 99], vec![0xff; 70_000]] {
        let mut guest = node.connect_guest(POD_A);
        // The supervisor may close the connection before the write completes.
        let _ = guest.stream.write_all(&garbage);
        assert!(guest.is_closed());
        assert_eq!(node.connect_guest(POD_A).syscall(GETPID), 0);
    }

    assert_eq!(node.wait_for_record(&["bad_message"])["pod_uid"], POD_A);

    // Guest-supplied counts must not overflow the totals.
    let mut guest = node.connect_guest(POD_A);
    for timed_out in [true, false, true] {
        let denied = SyscallRequest::Denied { arch: X86_64, number: SYSLOG, timed_out, count: u64::MAX };
        guest.stream.write_all(&denied.encode()).unwrap();
    }

    assert_eq!(guest.syscall(GETPID), 0);
    for reason in ["\"unanswered\"", "\"refused_in_guest\""] {
        assert_eq!(node.wait_for_record(&[reason])["call"], "syslog");
    }
}

#[test]
fn authenticated_connection_evicts_previous() {
    let node = TestNode::new(NodeOptions::default());
    let mut first = node.connect_guest(POD_A);
    assert_eq!(first.syscall(GETPID), EPERM);
    assert!(node.connect_guest_with(POD_A, [8; 16], HelloKind::Syscalls).is_closed());
    assert_eq!(first.syscall(GETPID), EPERM, "a connection with the wrong token must not evict the current one");

    let mut second = node.connect_guest(POD_A);
    assert_eq!(second.syscall(GETPID), EPERM);
    assert!(first.is_closed());
}

#[test]
fn logs_denials_after_allowed_flood() {
    let node = TestNode::allowing_getpid(NodeOptions { audit: "bytes_per_hour = 65536", ..NodeOptions::default() });
    let mut guest = node.connect_guest(POD_A);
    let mut flood = |path: &str, errno| {
        for index in 0..200 {
            let arguments = vec![format!("{index:01000}").into_bytes()];
            assert_eq!(guest.exec(ExecTarget { arguments, ..super::exec_target(path, 9) }), errno);
        }
    };

    flood("/bin/app", 0);
    node.wait_for_record(&["dropped", "\"allow\""]);
    flood("/bin/other", EPERM);
    node.wait_for_record(&["program_not_listed"]);
    wait_until("every denial to be logged or summarized", || {
        node.audit_records(&["\"deny\""]).iter().filter_map(|record| record["count"].as_u64()).sum::<u64>() == 200
    });
    node.wait_for_record(&["dropped", "\"deny\""]);
}

#[test]
fn logs_denials_of_guest_that_stopped_reading() {
    let node = TestNode::new(NodeOptions::default());
    let mut guest = node.connect_guest(POD_A);
    guest.stream.shutdown(std::net::Shutdown::Read).unwrap();
    let mut messages: Vec<u8> = (0..10).flat_map(|_| guest.syscall_request(GETPID, None).encode()).collect();
    messages.extend(SyscallRequest::Denied { arch: X86_64, number: SYSLOG, timed_out: true, count: 1 }.encode());
    guest.stream.write_all(&messages).unwrap();
    drop(guest);
    assert_eq!(node.wait_for_record(&["\"unanswered\""])["call"], "syslog");
}
