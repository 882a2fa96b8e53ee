//! One endpoint causes records faster than the disk takes them.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use nix::pty::openpty;
use nix::sys::termios::{SetArg, cfmakeraw, tcgetattr, tcsetattr};
use nova_audit::{Direction, Reason, RecordKind};
use nova_daemon::audit::verify_log;
use nova_engine::input::Input;
use nova_supervisor::audit::{AuditSink, Record};
use nova_supervisor::authz::Decider;
use nova_supervisor::policy::bundles::FeedOutcome;
use nova_testkit::bundles::{BundleFixture, ONLY_A, X_READS_A, now};
use nova_testkit::node::endpoint::spec;
use nova_testkit::wait_until;
use serde_json::Value;

use crate::decide::new_decider_with;

/// The length of the busy endpoint's paths.
const LONG_PATH_LEN: usize = 8000;
/// The records of this many calls are several times an endpoint's share of the backlog.
const MAX_CALLS: usize = 20_000;
/// The number of calls that end after the first refusal. The backlog shrinks by about 1 MiB whenever a write returns,
/// and their records are several times that, so the endpoint's share stays full for the next call.
const CALLS_IN_PROGRESS: usize = 500;

/// A decider whose log is a terminal. Writes to it block until a thread has copied them to a file.
struct Fixture {
    node: BundleFixture,
    decider: Decider,
    sink: Arc<AuditSink>,
    terminal: OwnedFd,
    is_slow: Arc<AtomicBool>,
    copier: JoinHandle<()>,
}

/// The contents of a log.
#[derive(Debug, Default, PartialEq, Eq)]
struct Tally {
    busy_allowed: u64,
    quiet_allowed: u64,
    denied: u64,
    discarded: u64,
}

impl Fixture {
    fn start(required: bool) -> Self {
        let node = BundleFixture::start();
        assert_eq!(node.feed().offer(&node.bundle(1, ONLY_A), now()), FeedOutcome::Activated(1));

        let pty = openpty(None, None).unwrap();
        let mut modes = tcgetattr(&pty.slave).unwrap();
        cfmakeraw(&mut modes);
        tcsetattr(&pty.slave, SetArg::TCSANOW, &modes).unwrap();
        let (decider, sink) = new_decider_with(&node, &nix::unistd::ttyname(&pty.slave).unwrap(), required);

        let copy = File::create(copy_path(&node)).unwrap();
        let is_slow = Arc::new(AtomicBool::new(true));
        let copier_is_slow = Arc::clone(&is_slow);
        let copier = std::thread::spawn(move || copy_slowly(pty.master.into(), copy, &copier_is_slow));

        Self { node, decider, sink, terminal: pty.slave, is_slow, copier }
    }

    /// Decides a request of `workload` that the policy allows, and returns its open record.
    fn call(&self, workload: &str, path_len: usize) -> Result<Record, Reason> {
        let mut input: Value = serde_json::from_str(X_READS_A).unwrap();
        input["path"] = format!("/v1/orders/{}", "1".repeat(path_len)).into();
        let input: Input = serde_json::from_value(input).unwrap();

        let endpoint = Arc::new(spec(workload, "dev.invalid"));
        let mut record = Record::open(&self.sink, RecordKind::Request, Direction::Egress, &endpoint);
        self.decider.decide(input, &mut record).map(|_| record)
    }

    fn finish(self) -> Tally {
        self.is_slow.store(false, Ordering::Relaxed);
        assert_eq!(self.sink.flush(), Some(0));
        drop((self.decider, self.sink, self.terminal));
        self.copier.join().unwrap();

        let path = copy_path(&self.node);
        let report = verify_log(std::slice::from_ref(&path), None, |_, _, _| {}).unwrap();
        assert!(report.faults.is_empty(), "{report:?}");

        let mut tally = Tally { discarded: report.discarded, ..Tally::default() };
        for line in fs::read_to_string(path).unwrap().lines() {
            let record: Value = serde_json::from_str(line).unwrap();
            match (record["verdict"].as_str(), record["workload"].as_str()) {
                (Some("deny"), _) => tally.denied += record["count"].as_u64().unwrap_or(1),
                (Some(_), Some("x")) => tally.busy_allowed += 1,
                (Some(_), _) => tally.quiet_allowed += 1,
                (None, _) => {}
            }
        }

        tally
    }
}

fn copy_path(node: &BundleFixture) -> PathBuf {
    node.dir.path().join("copy.jsonl")
}

/// Copies at most 400 KB per second while `is_slow` is set, which is fast enough not to count as a stall.
fn copy_slowly(mut terminal: File, mut copy: File, is_slow: &AtomicBool) {
    let mut chunk = [0; 4096];
    while let Ok(len @ 1..) = terminal.read(&mut chunk) {
        copy.write_all(&chunk[..len]).unwrap();
        if is_slow.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

#[test]
fn refuses_only_backlogged_endpoint() {
    let fixture = Fixture::start(true);
    let in_progress: Vec<_> = (0..CALLS_IN_PROGRESS).map(|_| fixture.call("x", LONG_PATH_LEN).unwrap()).collect();

    let allowed = (0..MAX_CALLS).position(|_| fixture.call("x", LONG_PATH_LEN).is_err()).expect("a call is refused");
    drop(in_progress);

    assert_eq!(fixture.call("x", 1).err(), Some(Reason::AuditUnavailable));
    assert!(fixture.call("b", 1).is_ok() && fixture.sink.is_writable());

    fixture.is_slow.store(false, Ordering::Relaxed);
    wait_until("the backlog is written", || fixture.sink.flush().is_some());
    assert!(fixture.call("x", 1).is_ok());

    let busy_allowed = (CALLS_IN_PROGRESS + allowed + 1) as u64;
    let expected = Tally { busy_allowed, quiet_allowed: 1, denied: 2, discarded: 0 };
    assert_eq!(fixture.finish(), expected);
}

#[test]
fn optional_log_counts_discarded_records() {
    let fixture = Fixture::start(false);

    let mut calls = 0;
    while fixture.sink.lost() < 10 {
        assert!(fixture.call("x", LONG_PATH_LEN).is_ok() && calls < MAX_CALLS as u64);
        calls += 1;
    }
    assert!(fixture.call("b", 1).is_ok());

    assert_eq!(fixture.finish(), Tally { busy_allowed: calls - 10, quiet_allowed: 1, denied: 0, discarded: 10 });
}
