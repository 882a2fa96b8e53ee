//! nova-init as a process guest, in a user and network namespace of its own.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpgid, setpgid};
use nova_proto::hello::{Hello, Kind, Status};
use nova_proto::link::STOP_PORT;
use tempfile::TempDir;

use crate::common::{PATIENCE, TOKEN, eventually, free_port, test_name};

/// Set in the copy of a test that is the app of its guest.
const APP: &str = "NOVA_TEST_APP";

struct Guest {
    dir: TempDir,
}

impl Guest {
    fn new(script: &str) -> Self {
        let dir = tempfile::tempdir().expect("dir");
        let guest = Self { dir };
        let config = serde_json::json!({
            "workload": "x", "workload_ip": "10.64.3.11", "boot_token": "a5".repeat(16),
            "link": {"unix": {"dir": guest.dir.path()}}, "host_ports": [15001], "guest_port": 15080, "framed": true,
            "proxy_port": free_port(), "ingress": [{"tcp": 80}],
            "dependencies": [{"host": "db.t.nova", "port": 443, "guest_ip": "127.0.1.1"}],
            "hosts_file": guest.path("hosts"), "relay": env!("CARGO_BIN_EXE_nova-relay"),
            "command": ["/bin/sh", "-c", script], "env": {"DIR": guest.dir.path()}, "ready_timeout_s": 60,
        });
        fs::write(guest.path("guest.json"), config.to_string()).expect("write");
        fs::set_permissions(guest.path("guest.json"), fs::Permissions::from_mode(0o600)).expect("chmod");
        guest
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes something else into the configuration.
    fn replace(&self, from: &str, to: &str) {
        let config = fs::read_to_string(self.path("guest.json")).expect("read");
        assert!(config.contains(from), "{from}");
        fs::write(self.path("guest.json"), config.replace(from, to)).expect("write");
    }

    fn start(&self) -> Child {
        Command::new("unshare")
            .args(["-Urn", env!("CARGO_BIN_EXE_nova-init"), "--config"])
            .arg(self.path("guest.json"))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("unshare must start")
    }

    fn run(&self) -> Output {
        self.start().wait_with_output().expect("output")
    }
}

fn text(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok().filter(|text| text.ends_with('\n'))
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_configuration_that_others_can_read_is_refused() {
    let guest = Guest::new("exit 0");
    fs::set_permissions(guest.path("guest.json"), fs::Permissions::from_mode(0o644)).expect("chmod");
    let output = guest.run();
    assert_eq!(output.status.code(), Some(78));
    assert!(String::from_utf8_lossy(&output.stderr).contains("chmod 0600"), "{output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_guest_with_another_interface_does_not_start() {
    let guest = Guest::new("touch $DIR/started");
    let output = Command::new("unshare")
        .args(["-Urn", "sh", "-c", "ip link add v0 type veth peer name v1 && exec \"$0\" --config \"$1\""])
        .args([Path::new(env!("CARGO_BIN_EXE_nova-init")), &guest.path("guest.json")])
        .output()
        .expect("unshare must start");
    assert_eq!(output.status.code(), Some(78), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("network interface v"), "{output:?}");
    assert!(!guest.path("started").exists());
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn an_app_that_does_not_exist_is_named() {
    let guest = Guest::new("");
    guest.replace("/bin/sh", "/no/such/app");
    let output = guest.run();
    assert_eq!(output.status.code(), Some(127));
    assert!(String::from_utf8_lossy(&output.stderr).contains("/no/such/app"), "{output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn the_app_finds_its_address_its_names_its_proxy_and_no_privileges() {
    let guest = Guest::new(
        "cat /proc/net/fib_trie; cat /proc/self/status; env; cat $DIR/hosts; readlink /proc/self/fd/0; exit 42",
    );
    let output = guest.run();
    let seen = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(42), "{output:?}");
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
        assert!(seen.contains(expected), "{expected} is missing in {seen}");
    }
    assert!(!seen.contains("a5a5a5"), "the token must not reach the app: {seen}");
    let mode = fs::metadata(guest.path("hosts")).expect("hosts").permissions().mode();
    assert_eq!(mode & 0o777, 0o644);
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn the_apps_variables_count_for_no_program_but_the_app() {
    let guest = Guest::new("exit 0");
    guest.replace(r#""env":{"#, r#""env":{"LD_PRELOAD":"/no/such/library","#);
    let output = guest.run();
    let complaints = String::from_utf8_lossy(&output.stderr).matches("/no/such/library").count();
    assert_eq!(complaints, 1, "each program that would load it says so: {output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn an_app_on_the_port_of_a_dependency_is_told_how_to_get_it() {
    let guest = Guest::new("exit 0");
    let is_told = || {
        String::from_utf8_lossy(&guest.run().stderr).contains("port 443 is the app's and that of dependency db.t.nova")
    };
    assert!(!is_told(), "it has another one");
    guest.replace(r#"{"tcp":80}"#, r#"{"tcp":443}"#);
    assert!(is_told());
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn the_app_cannot_look_into_the_relay() {
    // The app has the relay's user here, the worst case; in a microVM it has another one.
    let guest = Guest::new(
        "for pid in $(cat /proc/$PPID/task/$PPID/children); do
           [ $pid = $$ ] && continue
           cat /proc/$pid/environ && echo READ environ; head -c 1 /proc/$pid/mem && echo READ mem
           readlink /proc/$pid/fd/0 && echo READ fd; tr '\\0' ' ' < /proc/$pid/cmdline; echo
         done; exit 0",
    );
    let output = guest.run();
    let seen = String::from_utf8_lossy(&output.stdout);
    assert!(seen.contains("nova-relay"), "the relay must be there to be looked at: {output:?}");
    assert!(!seen.contains("READ") && !seen.contains("a5a5a5"), "{output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn the_relay_is_ready_before_the_app_starts() {
    let guest = Guest::new("test -S $DIR/guest_15080");
    assert_eq!(guest.run().status.code(), Some(0));
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn without_a_relay_no_app_starts() {
    let guest = Guest::new("touch $DIR/started");
    guest.replace(env!("CARGO_BIN_EXE_nova-relay"), "/bin/false");
    assert_eq!(guest.run().status.code(), Some(78));
    assert!(!guest.path("started").exists());
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn the_guest_ends_when_its_relay_does() {
    let guest = Guest::new(
        "for pid in $(cat /proc/$PPID/task/$PPID/children); do [ $pid = $$ ] || kill -9 $pid; done; exec sleep 1000",
    );
    let output = guest.run();
    assert_eq!(output.status.code(), Some(70));
    assert!(String::from_utf8_lossy(&output.stderr).contains("relay ended with code 137"), "{output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn an_app_that_has_left_its_group_is_killed_as_soon_as_its_relay_has_ended() {
    if std::env::var_os(APP).is_some() {
        leave_the_group_and_end_the_relay();
    }
    let test = test_name();
    let myself = std::env::current_exe().expect("the test binary");
    let guest =
        Guest::new(&format!("{APP}=1 exec '{}' --exact {test} --include-ignored --nocapture", myself.display()));
    let output = guest.run();
    assert_eq!(output.status.code(), Some(70), "{output:?}");
    assert!(!guest.path("asked").exists(), "it had time to take the relay's place");
    assert!(!guest.path("late").exists(), "it ended by itself");
}

fn leave_the_group_and_end_the_relay() -> ! {
    let elsewhere = getpgid(Some(Pid::parent())).expect("a group");
    setpgid(Pid::this(), elsewhere).expect("joined");
    let script = "trap 'echo > $DIR/asked' TERM
        for pid in $(cat /proc/$PPID/task/$PPID/children); do [ $pid = $$ ] || kill -9 $pid; done
        sleep 30 & wait; echo > $DIR/late";
    unreachable!("no shell: {}", Command::new("/bin/sh").args(["-c", script]).exec())
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn on_sigterm_the_app_ends_first_and_its_code_is_carried() {
    let guest =
        Guest::new("trap 'test -S $DIR/guest_15080 && exit 7' TERM; echo $$ > $DIR/pid; while :; do sleep 0.05; done");
    let child = guest.start();
    eventually("the app runs", || text(&guest.path("pid")));
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM).expect("kill");
    let output = child.wait_with_output().expect("output");
    assert_eq!(output.status.code(), Some(7), "{output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn the_nodes_agent_ends_the_app_with_the_token_of_this_boot_and_nobody_without() {
    let guest = Guest::new("trap 'exit 7' TERM; echo $$ > $DIR/pid; while :; do sleep 0.05; done");
    let child = guest.start();
    eventually("the app runs", || text(&guest.path("pid")));
    let ask = |kind, token| {
        let hello = Hello { kind, framed: false, token, target: String::new() }.encode().expect("valid");
        // Whoever says nothing for 2 s is not heard any more, as on a busy machine.
        eventually("an answer", || {
            let mut agent = UnixStream::connect(guest.path(&format!("guest_{STOP_PORT}"))).expect("it listens");
            agent.set_read_timeout(Some(PATIENCE)).expect("timeout");
            let mut status = [0];
            agent.write_all(&hello).and_then(|()| agent.read_exact(&mut status)).ok()?;
            Some(Status::from_byte(status[0]))
        })
    };
    // Whoever is refused has ended nothing, or the next one would not be heard.
    assert_eq!(ask(Kind::Stop, [1; 16]), Some(Status::Denied));
    assert_eq!(ask(Kind::Presence, TOKEN), Some(Status::Denied));
    assert_eq!(ask(Kind::Stop, TOKEN), Some(Status::Ok));
    let output = child.wait_with_output().expect("output");
    assert_eq!(output.status.code(), Some(7), "{output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn nothing_of_the_guest_outlives_it() {
    let guest = Guest::new(
        "setsid sh -c 'echo $$ > $DIR/orphan; exec sleep 1000' & \
                            until [ -s $DIR/orphan ]; do sleep 0.02; done; exit 3",
    );
    assert_eq!(guest.run().status.code(), Some(3));
    let orphan = text(&guest.path("orphan")).expect("pid");
    eventually("the orphan ends", || (!Path::new(&format!("/proc/{}", orphan.trim())).exists()).then_some(()));
}
