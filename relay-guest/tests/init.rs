//! Tests `nova-init` as a process guest in its own user and network namespaces.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use nix::unistd::{Pid, getpgid, setpgid};
use nova_proto::frame::Framing;
use nova_proto::hello::{Hello, HelloKind, HelloStatus};
use nova_proto::link::STOP_PORT;
use nova_testkit::{TIMEOUT, wait_for, wait_until};
use serde_json::json;

use crate::common::process_guest::{APP_ENV, ProcessGuest, expect_exit};
use crate::common::{TOKEN, send_signal};

fn guest(script: &str) -> ProcessGuest {
    let mut guest = ProcessGuest::shell(script);
    guest.config["ingress"] = json!([{"tcp": 80}]);
    guest.config["dependencies"] = json!([{"host": "db.t.nova", "port": 443, "guest_ip": "127.0.1.1"}]);
    guest.config["hosts_file"] = json!(guest.path("hosts"));
    guest
}

fn read_complete(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok().filter(|text| text.ends_with('\n'))
}

#[test]
#[ignore = "needs user namespaces"]
fn rejects_world_readable_config() {
    let mut guest = guest("exit 0");
    guest.config_mode = 0o644;
    let (_, stderr) = guest.expect_exit(78);
    assert!(stderr.contains("chmod 0600"), "{stderr}");
}

#[test]
#[ignore = "needs user namespaces"]
fn rejects_extra_network_interface() {
    let guest = guest("touch $DIR/started");
    let add_interface = "ip link add v0 type veth peer name v1 && exec \"$@\"";
    let (_, stderr) = expect_exit(guest.start_under(&["unshare", "-Urn", "sh", "-c", add_interface, "sh"]), 78);
    assert!(stderr.contains("network interface v"), "{stderr}");
    assert!(!guest.path("started").exists());
}

#[test]
#[ignore = "needs user namespaces"]
fn reports_missing_app() {
    let mut guest = guest("");
    guest.config["command"][0] = json!("/no/such/app");
    let (_, stderr) = guest.expect_exit(127);
    assert!(stderr.contains("/no/such/app"), "{stderr}");
}

#[test]
#[ignore = "needs user namespaces"]
fn sets_up_unprivileged_app_environment() {
    let guest =
        guest("cat /proc/net/fib_trie; cat /proc/self/status; env; cat $DIR/hosts; readlink /proc/self/fd/0; exit 42");
    let (stdout, _) = guest.expect_exit(42);
    for expected in [
        "10.64.3.11",
        "CapBnd:\t0000000000000000",
        "CapPrm:\t0000000000000000",
        "CapInh:\t0000000000000000",
        "CapAmb:\t0000000000000000",
        "NoNewPrivs:\t1",
        "HTTP_PROXY=http://127.0.0.1:",
        "ALL_PROXY=http://127.0.0.1:",
        "NO_PROXY=localhost,127.0.0.1,127.0.0.0/8,0.0.0.0,10.64.3.11",
        "NOVA_WORKLOAD_IP=10.64.3.11",
        "127.0.1.1 db.t.nova",
        "\n/dev/null\n",
    ] {
        assert!(stdout.contains(expected), "{expected} is missing from {stdout}");
    }

    assert!(!stdout.contains("a5a5a5"), "the token must not reach the app: {stdout}");
    let mode = fs::metadata(guest.path("hosts")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o644);
}

#[test]
#[ignore = "needs user namespaces"]
fn applies_env_only_to_app() {
    let mut guest = guest("exit 0");
    guest.config["env"]["LD_PRELOAD"] = json!("/no/such/library");
    let (_, stderr) = guest.expect_exit(0);
    assert_eq!(stderr.matches("/no/such/library").count(), 1, "only the app should preload the library: {stderr}");
}

#[test]
#[ignore = "needs user namespaces"]
fn warns_of_dependency_port_conflict() {
    let mut guest = guest("exit 0");
    let warning = "port 443 is used by both the app and dependency db.t.nova";
    assert!(!guest.expect_exit(0).1.contains(warning), "different ports should not cause a warning");
    guest.config["ingress"] = json!([{"tcp": 443}]);
    assert!(guest.expect_exit(0).1.contains(warning));
}

#[test]
#[ignore = "needs user namespaces"]
fn app_cannot_inspect_relay() {
    // Worst case: the app runs as the same user as the relay. In a microVM their users differ.
    let guest = guest(
        "for pid in $(cat /proc/$PPID/task/$PPID/children); do
           [ $pid = $$ ] && continue
           cat /proc/$pid/environ && echo READ environ; head -c 1 /proc/$pid/mem && echo READ mem
           readlink /proc/$pid/fd/0 && echo READ fd; tr '\\0' ' ' < /proc/$pid/cmdline; echo
         done; exit 0",
    );

    let (stdout, stderr) = guest.expect_exit(0);
    assert!(stdout.contains("nova-relay"), "the app should have found the relay process: {stdout}{stderr}");
    assert!(!stdout.contains("READ") && !stdout.contains("a5a5a5"), "{stdout}");
}

#[test]
#[ignore = "needs user namespaces"]
fn starts_relay_before_app() {
    guest("test -S $DIR/guest_15080").expect_exit(0);
}

#[test]
#[ignore = "needs user namespaces"]
fn does_not_start_app_without_relay() {
    let mut guest = guest("touch $DIR/started");
    guest.config["relay"] = json!("/bin/false");
    guest.expect_exit(78);
    assert!(!guest.path("started").exists());
}

#[test]
#[ignore = "needs user namespaces"]
fn exits_when_relay_dies() {
    let guest = guest(
        "for pid in $(cat /proc/$PPID/task/$PPID/children); do [ $pid = $$ ] || kill -9 $pid; done; exec sleep 1000",
    );
    let (_, stderr) = guest.expect_exit(70);
    assert!(stderr.contains("relay exited with code 137"), "{stderr}");
}

#[test]
#[ignore = "needs user namespaces"]
fn kills_escaped_app_when_relay_dies() {
    if std::env::var_os(APP_ENV).is_some() {
        leave_group_and_kill_relay();
    }

    let mut guest = guest("");
    guest.use_test_as_app();
    guest.expect_exit(70);
    assert!(!guest.path("signalled").exists(), "the app was given time to impersonate the relay");
    assert!(!guest.path("late").exists(), "the app was not killed");
}

fn leave_group_and_kill_relay() -> ! {
    let parent_group = getpgid(Some(Pid::parent())).unwrap();
    setpgid(Pid::this(), parent_group).unwrap();
    let script = "trap 'echo > $DIR/signalled' TERM
        for pid in $(cat /proc/$PPID/task/$PPID/children); do [ $pid = $$ ] || kill -9 $pid; done
        sleep 30 & wait; echo > $DIR/late";
    unreachable!("failed to exec /bin/sh: {}", Command::new("/bin/sh").args(["-c", script]).exec())
}

#[test]
#[ignore = "needs user namespaces"]
fn stops_app_before_relay_on_sigterm() {
    let guest =
        guest("trap 'test -S $DIR/guest_15080 && exit 7' TERM; echo $$ > $DIR/pid; while :; do sleep 0.05; done");
    let child = guest.start();
    wait_for("the app to start", || read_complete(&guest.path("pid")));
    send_signal(child.id(), Signal::SIGTERM);
    expect_exit(child, 7);
}

#[test]
#[ignore = "needs user namespaces"]
fn stop_request_requires_boot_token() {
    let guest = guest("trap 'exit 7' TERM; echo $$ > $DIR/pid; while :; do sleep 0.05; done");
    let child = guest.start();
    wait_for("the app to start", || read_complete(&guest.path("pid")));

    let send_hello = |kind, token| {
        let hello = Hello { kind, framing: Framing::Raw, token, target: String::new() }.encode().unwrap();
        // Retry, because `nova-init` drops a client that stays silent for 2 s, which can happen on a loaded machine.
        wait_for("a status byte", || {
            let mut agent = UnixStream::connect(guest.path(&format!("guest_{STOP_PORT}"))).unwrap();
            agent.set_read_timeout(Some(TIMEOUT)).unwrap();
            let mut status = [0];
            agent.write_all(&hello).and_then(|()| agent.read_exact(&mut status)).ok()?;
            Some(HelloStatus::from_byte(status[0]))
        })
    };
    // A denied request must not stop the guest, or the later requests would get no response.
    assert_eq!(send_hello(HelloKind::Stop, [1; 16]), Some(HelloStatus::Denied));
    assert_eq!(send_hello(HelloKind::Presence, TOKEN), Some(HelloStatus::Denied));
    assert_eq!(send_hello(HelloKind::Stop, TOKEN), Some(HelloStatus::Ok));
    expect_exit(child, 7);
}

#[test]
#[ignore = "needs user namespaces"]
fn kills_orphans_on_exit() {
    let guest = guest(
        "setsid sh -c 'echo $$ > $DIR/orphan; exec sleep 1000' & until [ -s $DIR/orphan ]; do sleep 0.02; done; exit 3",
    );
    guest.expect_exit(3);
    let orphan = read_complete(&guest.path("orphan")).unwrap();
    wait_until("the orphan to exit", || !Path::new(&format!("/proc/{}", orphan.trim())).exists());
}
