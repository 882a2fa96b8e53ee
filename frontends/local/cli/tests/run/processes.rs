//! `--init`, `--timeout`, and what a container's processes inherit and leave behind.

use std::fs;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_testkit::oci::busybox;
use nova_testkit::wait_until_within;

use crate::common::{Host, TIMEOUT};

const CONTAINER: &str = "run --isolation container";

#[test]
#[ignore = "needs root and nova tools"]
fn init_reaps_children_of_cancelled_exec() {
    let Some(host) = Host::enter(&init_reaps_children_of_cancelled_exec).map(Host::rootless) else { return };
    let image = busybox().write(&host.dir().join("busybox"));
    host.nova(&format!("{CONTAINER} -d --init --name app {image} sleep 1d"));
    host.nova("exec app sh -c 'sleep 2d > /dev/null 2>&1 &'");

    let mut exec = host.command("exec app sh -c 'tail -f /dev/null; true'").spawn().unwrap();
    let has_child =
        || host.nova("exec app ps -o comm,args").lines().any(|line| line.contains("tail") && !line.contains("true"));
    wait_until_within(TIMEOUT, "the child runs", has_child);

    kill(Pid::from_raw(exec.id().cast_signed()), Signal::SIGTERM).unwrap();
    assert_eq!(exec.wait().unwrap().code(), Some(143));
    wait_until_within(TIMEOUT, "the child is reaped", || !has_child());
    assert!(host.nova("exec app ps").contains("sleep 2d"));

    // As PID 1, sleep would ignore the signal.
    assert_eq!(host.script("nova stop app; nova wait app"), "app\n143\n");
    assert_eq!(host.try_nova(&format!("{CONTAINER} --init {image} missing")).code, Some(127));
}

#[test]
#[ignore = "needs root and nova tools"]
fn timeout_stops_workload() {
    let Some(host) = Host::enter(&timeout_stops_workload).map(Host::rootless) else { return };
    let image = busybox().write(&host.dir().join("busybox"));
    host.nova(&format!("{CONTAINER} -d --name job --timeout 1 --stop-timeout 0 {image} sleep 1d"));

    let attached = host.try_nova(&format!("{CONTAINER} --rm --init --timeout 1s {image} sleep 1d"));
    assert!(attached.code == Some(124) && attached.stderr.contains("--timeout of 1s"), "{attached:?}");

    assert_eq!(host.nova("wait job"), "124\n");
    assert!(host.nova("ps --all").contains("job timed out"));
    assert!(host.error(&format!("run --timeout 1h --restart always {image}")).contains("--timeout: a restart"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn null_mount_hides_file() {
    let Some(host) = Host::enter(&null_mount_hides_file) else { return };
    let image = busybox().write(&host.dir().join("busybox"));
    fs::write(host.dir().join(".env"), "secret").unwrap();

    let script = "echo lost > /src/.env; cat /src/.env; ! chmod 666 /src/.env";
    assert_eq!(host.nova(&format!("{CONTAINER} -v .:/src -v /dev/null:/src/.env {image} sh -ec '{script}'")), "");
    assert_eq!(host.script("cat .env"), "secret");
}

#[test]
#[ignore = "needs root and nova tools"]
fn null_mount_skips_missing_file() {
    let Some(host) = Host::enter(&null_mount_skips_missing_file).map(Host::rootless) else { return };
    let image = busybox().write(&host.dir().join("busybox"));

    for mode in ["ro", "rw"] {
        let mounts = format!("-v .:/src:{mode} -v /dev/null:/src/.env -v /dev/null:/app.log");
        host.nova(&format!("{CONTAINER} {mounts} {image} test -c /app.log"));
        assert!(!host.dir().join(".env").exists());
    }
}
