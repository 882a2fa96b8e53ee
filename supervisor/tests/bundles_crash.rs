//! Crash consistency of the bundle store under SIGKILL.
//!
//! This is a separate test binary because a child forked by an unrelated test would hold the store's lock between
//! `fork` and `exec`.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::libc;
use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use nova_supervisor::policy::bundles::{BundleStore, FeedOutcome};
use nova_testkit::bundles::{BundleFixture, ONLY_A, now};

/// Serializes the tests, whose children would otherwise inherit each other's store locks.
static TEST_LOCK: Mutex<()> = Mutex::new(());

fn serialize_tests() -> MutexGuard<'static, ()> {
    TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns a command that runs `test` in a child process.
fn rerun(test: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", test, "--include-ignored", "--nocapture"]).stdout(Stdio::null());
    command
}

/// Restarts the feed, asserts that no partial file remains, and returns the active serial.
fn recover(node: &BundleFixture) -> Option<u64> {
    node.cell.activate(None);
    node.feed().start(now());
    assert!(node.stored_files().iter().all(|name| name.ends_with(".tar.gz")), "{:?}", node.stored_files());
    node.active_serial()
}

/// Wherever the kill lands, the store contains only complete bundles and the newest one is activated.
#[test]
fn store_survives_kill_during_save() {
    // The test re-executes itself as the child to be killed.
    run_store_loop_if_child();
    let _guard = serialize_tests();
    let node = BundleFixture::start();
    node.publish(&node.bundle(1, ONLY_A));
    drop(node.feed());

    for serial in [1, 2] {
        fs::write(node.dir.path().join(format!("{serial}.bundle")), node.bundle(serial, ONLY_A)).unwrap();
    }

    for round in 0..20 {
        let mut child = rerun("store_survives_kill_during_save")
            .env("NOVA_TEST_STORE", &node.config.store)
            .env("NOVA_TEST_BUNDLES", node.dir.path())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();

        // Wait for the first write, then a little longer each round so that the kill hits different steps.
        let deadline = Instant::now() + Duration::from_secs(60);
        while !node.config.store.join("bundle-2.tar.gz").exists() && Instant::now() < deadline {
            std::thread::yield_now();
        }

        let spin_until = Instant::now() + Duration::from_micros(137 * round);
        while Instant::now() < spin_until {
            std::hint::spin_loop();
        }

        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(recover(&node), Some(2), "round {round}");

        for serial in [1, 2] {
            let stored = fs::read(node.stored_path(serial)).unwrap();
            assert_eq!(stored, fs::read(node.dir.path().join(format!("{serial}.bundle"))).unwrap());
        }

        fs::remove_file(node.stored_path(2)).unwrap();
    }
}

/// Saves bundles in an endless loop in the child. Does nothing in the parent.
fn run_store_loop_if_child() {
    let Some(store) = std::env::var_os("NOVA_TEST_STORE") else { return };
    let Some(bundles) = std::env::var_os("NOVA_TEST_BUNDLES") else { return };

    let store = BundleStore::open(store.as_ref()).unwrap();
    let bundles = PathBuf::from(bundles);
    let read = |serial: u64| fs::read(bundles.join(format!("{serial}.bundle"))).unwrap();
    let one = read(1);
    let two = read(2);

    loop {
        store.save(1, &one).unwrap();
        store.save(2, &two).unwrap();
    }
}

/// Kills an activation at the entry and exit of each of its syscalls. A restart activates the old bundle if the kill
/// came before the rename and the new one otherwise, and no partial file remains.
#[test]
fn activation_survives_kill_at_any_syscall() {
    run_activation_if_child();
    let _guard = serialize_tests();
    let node = BundleFixture::start();
    let bundles = [node.bundle(1, ONLY_A), node.bundle(2, ONLY_A)];
    node.publish(&bundles[0]);
    assert_eq!(node.feed().start(now()), FeedOutcome::Activated(1));

    fs::write(node.dir.path().join("next.bundle"), &bundles[1]).unwrap();
    let mut active_serials = Vec::new();
    loop {
        let step = active_serials.len();
        let finished = kill_at(step, node.dir.path());

        let active = recover(&node).unwrap();
        for serial in 1..=active {
            let stored = fs::read(node.stored_path(serial)).unwrap();
            assert!(stored == bundles[usize::from(serial == 2)], "step {step}: bundle {serial} is corrupt");
        }

        let _ = fs::remove_file(node.stored_path(2));
        if finished {
            assert_eq!(active, 2, "a completed activation should install the new bundle");
            break;
        }

        active_serials.push(active);
        assert!(step < 500, "activation did not finish");
    }

    assert!(active_serials.is_sorted(), "serial went back after the rename: {active_serials:?}");
    assert!(
        active_serials.contains(&1) && active_serials.contains(&2) && active_serials.len() > 20,
        "expected kills before and after the rename: {active_serials:?}"
    );
}

/// Syscalls with no effect that outlives the process: memory management, futexes and randomness.
const IGNORED_SYSCALLS: [i64; 8] = [
    libc::SYS_mmap,
    libc::SYS_munmap,
    libc::SYS_mremap,
    libc::SYS_mprotect,
    libc::SYS_madvise,
    libc::SYS_brk,
    libc::SYS_futex,
    libc::SYS_getrandom,
];

/// Starts an activation and kills it at syscall stop `step` (zero-based). Returns `true` if it finished first.
fn kill_at(step: usize, dir: &Path) -> bool {
    let mut command = rerun("activation_survives_kill_at_any_syscall");
    let mut child =
        command.env("NOVA_TEST_ACTIVATE", dir).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let thread = read_thread_id(&mut child);
    ptrace::attach(thread).unwrap();
    waitpid(thread, Some(WaitPidFlag::__WALL)).unwrap();
    ptrace::setoptions(thread, ptrace::Options::PTRACE_O_TRACESYSGOOD).unwrap();
    child.stdin.take().unwrap().write_all(b"go\n").unwrap();

    let mut stops = 0;
    let finished = loop {
        ptrace::syscall(thread, None).unwrap();
        match waitpid(thread, Some(WaitPidFlag::__WALL)).unwrap() {
            WaitStatus::PtraceSyscall(_) if IGNORED_SYSCALLS.contains(&current_syscall(child.id(), thread)) => {}
            WaitStatus::PtraceSyscall(_) if stops == step => break false,
            WaitStatus::PtraceSyscall(_) => stops += 1,
            WaitStatus::Exited(_, code) => {
                assert_eq!(code, 0, "activation failed");
                break true;
            }
            // Signal-delivery stops are not counted as steps.
            other => assert!(matches!(other, WaitStatus::Stopped(..)), "{other:?}"),
        }
    };

    child.kill().unwrap();

    // The tracer must reap a traced thread before the process can be reaped.
    while !finished && waitpid(thread, Some(WaitPidFlag::__WALL)).is_ok_and(is_alive) {}
    child.wait().unwrap();
    finished
}

fn is_alive(status: WaitStatus) -> bool {
    !matches!(status, WaitStatus::Exited(..) | WaitStatus::Signaled(..))
}

/// Returns the number of the syscall in which a thread is stopped.
fn current_syscall(process: u32, thread: Pid) -> i64 {
    let text = fs::read_to_string(format!("/proc/{process}/task/{thread}/syscall")).unwrap_or_default();
    text.split(' ').next().and_then(|number| number.trim().parse().ok()).unwrap_or(-1)
}

fn read_thread_id(child: &mut Child) -> Pid {
    let stderr = BufReader::new(child.stderr.take().unwrap());
    let tid = stderr.lines().map_while(Result::ok).find_map(|line| line.strip_prefix("thread ")?.parse().ok());
    Pid::from_raw(tid.unwrap())
}

/// Activates one bundle and exits in the child. Does nothing in the parent.
fn run_activation_if_child() {
    let Some(dir) = std::env::var_os("NOVA_TEST_ACTIVATE") else { return };
    let dir = Path::new(&dir);
    let feed = nova_testkit::bundles::feed_in(dir, std::sync::Arc::default());
    let next = fs::read(dir.join("next.bundle")).unwrap();
    eprintln!("thread {}", nix::unistd::gettid());
    std::io::stdin().read_line(&mut String::new()).unwrap();
    let outcome = feed.offer(&next, now());
    std::process::exit(i32::from(outcome != FeedOutcome::Activated(2)));
}
