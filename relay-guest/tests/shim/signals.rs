//! Tests signals that arrive while a syscall is waiting for its verdict.

use std::process::Command;

use super::fixture::Fixture;

#[test]
#[ignore = "needs root (real-time priority)"]
fn sigchld_does_not_interrupt_exec() {
    let chrt = Command::new("chrt").args(["--fifo", "1", "true"]).output().expect("failed to run chrt");
    assert!(chrt.status.success(), "this test requires real-time priority: {chrt:?}");

    let fixture = Fixture::new();
    fixture.node.allow_all();

    // Simulate a guest with one busy core: while the shell waits, either its child or the forwarder runs.
    let core = rustix::thread::sched_getcpu().to_string();
    fixture.pin_forwarder(&core);
    let script = "while [ -d /proc/$$ ]; do :; done & for i in $(seq 200); do sh -c ': & exec /bin/echo started'; \
         done; kill $!";
    let output = fixture.run(&["taskset", "-c", &core, "sh", "-c", script]);
    let started = String::from_utf8_lossy(&output.stdout).lines().count();

    // Allow a few failures, because the shell can still be preempted just as it enters the syscall.
    assert!(started >= 190, "{started} of 200: {}", String::from_utf8_lossy(&output.stderr));
}
