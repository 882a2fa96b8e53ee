//! Tests `nova-init` as a process guest in its own user and network namespaces.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpgid, setpgid};
use nova_proto::hello::{Hello, HelloKind, HelloStatus};
use nova_proto::link::STOP_PORT;
use nova_testkit::{TIMEOUT, free_port, wait_for};
use tempfile::TempDir;

use crate::common::{TOKEN, test_name};

/// Environment variable that is set when the test binary is re-executed as the guest's app.
const APP_ENV: &str = "NOVA_TEST_APP";

struct Guest {
    dir: TempDir,
}

impl Guest {
    fn new(script: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let guest = Self { dir };
        let config = serde_json::json!({
            "workload": "x", "workload_ip": "10.64.3.11", "boot_token": "a5".repeat(16),
            "link": {"unix": {"dir": guest.dir.path()}}, "host_ports": [15001], "guest_port": 15080, "framed": true,
            "proxy_port": free_port(), "ingress": [{"tcp": 80}],
            "dependencies": [{"host": "db.t.nova", "port": 443, "guest_ip": "127.0.1.1"}],
            "hosts_file": guest.path("hosts"), "relay": env!("CARGO_BIN_EXE_nova-relay"),
            "command": ["/bin/sh", "-c", script], "env": {"DIR": guest.dir.path()}, "ready_timeout_s": 60,
        });
        fs::write(guest.path("guest.json"), config.to_string()).unwrap();
        fs::set_permissions(guest.path("guest.json"), fs::Permissions::from_mode(0o600)).unwrap();
        guest
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Replaces `from` with `to` in the configuration file.
    fn edit_config(&self, from: &str, to: &str) {
        let config = fs::read_to_string(self.path("guest.json")).unwrap();
        assert!(config.contains(from), "{from}");
        fs::write(self.path("guest.json"), config.replace(from, to)).unwrap();
    }

    fn start(&self) -> Child {
        Command::new("unshare")
            .args(["-Urn", env!("CARGO_BIN_EXE_nova-init"), "--config"])
            .arg(self.path("guest.json"))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("failed to run unshare")
    }

    fn run(&self) -> Output {
        self.start().wait_with_output().unwrap()
    }
}

fn read_complete(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok().filter(|text| text.ends_with('\n'))
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn rejects_world_readable_config() {
    let guest = Guest::new("exit 0");
    fs::set_permissions(guest.path("guest.json"), fs::Permissions::from_mode(0o644)).unwrap();
    let output = guest.run();
    assert_eq!(output.status.code(), Some(78));
    assert!(String::from_utf8_lossy(&output.stderr).contains("chmod 0600"), "{output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn rejects_extra_network_interface() {
    let guest = Guest::new("touch $DIR/started");
    let output = Command::new("unshare")
        .args(["-Urn", "sh", "-c", "ip link add v0 type veth peer name v1 && exec \"$0\" --config \"$1\""])
        .args([Path::new(env!("CARGO_BIN_EXE_nova-init")), &guest.path("guest.json")])
        .output()
        .expect("failed to run unshare");
    assert_eq!(output.status.code(), Some(78), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("network interface v"), "{output:?}");
    assert!(!guest.path("started").exists());
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn reports_missing_app() {
    let guest = Guest::new("");
    guest.edit_config("/bin/sh", "/no/such/app");
    let output = guest.run();
    assert_eq!(output.status.code(), Some(127));
    assert!(String::from_utf8_lossy(&output.stderr).contains("/no/such/app"), "{output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn sets_up_unprivileged_app_environment() {
    let guest = Guest::new(
        "cat /proc/net/fib_trie; cat /proc/self/status; env; cat $DIR/hosts; readlink /proc/self/fd/0; exit 42",
    );
    let output = guest.run();
    let stdout = String::from_utf8_lossy(&output.stdout);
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
        assert!(stdout.contains(expected), "{expected} is missing from {stdout}");
    }
    assert!(!stdout.contains("a5a5a5"), "the token must not reach the app: {stdout}");
    let mode = fs::metadata(guest.path("hosts")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o644);
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn applies_env_only_to_app() {
    let guest = Guest::new("exit 0");
    guest.edit_config(r#""env":{"#, r#""env":{"LD_PRELOAD":"/no/such/library","#);
    let output = guest.run();
    let loader_errors = String::from_utf8_lossy(&output.stderr).matches("/no/such/library").count();
    assert_eq!(loader_errors, 1, "only the app should try to preload the library: {output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn warns_of_dependency_port_conflict() {
    let guest = Guest::new("exit 0");
    let warns_of_conflict = || {
        String::from_utf8_lossy(&guest.run().stderr)
            .contains("port 443 is used by both the app and dependency db.t.nova")
    };
    assert!(!warns_of_conflict(), "different ports should not cause a warning");
    guest.edit_config(r#"{"tcp":80}"#, r#"{"tcp":443}"#);
    assert!(warns_of_conflict());
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn app_cannot_inspect_relay() {
    // Worst case: the app runs as the same user as the relay. In a microVM their users differ.
    let guest = Guest::new(
        "for pid in $(cat /proc/$PPID/task/$PPID/children); do
           [ $pid = $$ ] && continue
           cat /proc/$pid/environ && echo READ environ; head -c 1 /proc/$pid/mem && echo READ mem
           readlink /proc/$pid/fd/0 && echo READ fd; tr '\\0' ' ' < /proc/$pid/cmdline; echo
         done; exit 0",
    );
    let output = guest.run();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(stdout.contains("nova-relay"), "the app should have found the relay process: {output:?}");
    assert!(!stdout.contains("READ") && !stdout.contains("a5a5a5"), "{output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn starts_relay_before_app() {
    let guest = Guest::new("test -S $DIR/guest_15080");
    assert_eq!(guest.run().status.code(), Some(0));
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn does_not_start_app_without_relay() {
    let guest = Guest::new("touch $DIR/started");
    guest.edit_config(env!("CARGO_BIN_EXE_nova-relay"), "/bin/false");
    assert_eq!(guest.run().status.code(), Some(78));
    assert!(!guest.path("started").exists());
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn exits_when_relay_dies() {
    let guest = Guest::new(
        "for pid in $(cat /proc/$PPID/task/$PPID/children); do [ $pid = $$ ] || kill -9 $pid; done; exec sleep 1000",
    );
    let output = guest.run();
    assert_eq!(output.status.code(), Some(70));
    assert!(String::from_utf8_lossy(&output.stderr).contains("relay exited with code 137"), "{output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn kills_escaped_app_when_relay_dies() {
    if std::env::var_os(APP_ENV).is_some() {
        leave_group_and_kill_relay();
    }
    let test = test_name();
    let test_binary = std::env::current_exe().unwrap();
    let guest = Guest::new(&format!(
        "{APP_ENV}=1 exec '{}' --exact {test} --include-ignored --nocapture",
        test_binary.display()
    ));
    let output = guest.run();
    assert_eq!(output.status.code(), Some(70), "{output:?}");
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
#[ignore = "userns: needs user namespaces"]
fn stops_app_before_relay_on_sigterm() {
    let guest =
        Guest::new("trap 'test -S $DIR/guest_15080 && exit 7' TERM; echo $$ > $DIR/pid; while :; do sleep 0.05; done");
    let child = guest.start();
    wait_for("the app to start", || read_complete(&guest.path("pid")));
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(7), "{output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn stop_request_requires_boot_token() {
    let guest = Guest::new("trap 'exit 7' TERM; echo $$ > $DIR/pid; while :; do sleep 0.05; done");
    let child = guest.start();
    wait_for("the app to start", || read_complete(&guest.path("pid")));
    let send_hello = |kind, token| {
        let hello = Hello { kind, framed: false, token, target: String::new() }.encode().unwrap();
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
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(7), "{output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn kills_orphans_on_exit() {
    let guest = Guest::new(
        "setsid sh -c 'echo $$ > $DIR/orphan; exec sleep 1000' & \
                            until [ -s $DIR/orphan ]; do sleep 0.02; done; exit 3",
    );
    assert_eq!(guest.run().status.code(), Some(3));
    let orphan = read_complete(&guest.path("orphan")).unwrap();
    wait_for("the orphan to exit", || (!Path::new(&format!("/proc/{}", orphan.trim())).exists()).then_some(()));
}
