//! Tests `nova-shim` with real apps and a mock node.
//!
//! The seccomp filter is a small hand-written one. Filters generated from profiles are tested with the profile
//! compiler.

mod app;
mod exec_paths;
mod filter;
mod fixture;
mod guest;
mod hard_links;
mod hostile_clients;
pub(crate) mod node;
mod pods;
mod signals;
mod sys;

use std::fs::{self, File};
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::time::{Duration, Instant};

use nix::libc::{self, EACCES, ENOENT, ENOSYS, EPERM};
use nova_proto::syscalls::ExecTarget;
use nova_testkit::programs::write_script;
use nova_testkit::wait_until;
use rustix::net::sockopt::set_socket_linger;

use fixture::Fixture;

/// Returns the exec targets that the node has received.
fn exec_targets(fixture: &Fixture) -> Vec<ExecTarget> {
    fixture.node.calls().into_iter().filter_map(|call| call.exec).collect()
}

#[test]
#[ignore = "needs user namespaces"]
fn reports_path_digest_and_arguments() {
    let fixture = Fixture::new();
    fixture.node.allow("/bin/echo");
    let output = fixture.run(&["echo", "some", "words"]);
    assert!(output.status.success() && output.stdout == b"some words\n", "{output:?}");

    let targets = exec_targets(&fixture);
    let [target] = &targets[..] else { panic!("expected one exec: {targets:?}") };
    let [file] = &target.files[..] else { panic!("expected one file: {target:?}") };
    assert_eq!(file.path, node::canonical("/bin/echo"));
    assert_eq!(file.sha256, Some(node::sha256("/bin/echo")));
    assert_eq!(target.arguments, [&b"echo"[..], b"some", b"words"]);
}

#[test]
#[ignore = "needs user namespaces"]
fn failed_exec_uses_shell_exit_codes() {
    let fixture = Fixture::new();
    let run_failing = |command: &[&str]| {
        let output = fixture.run(command);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(stderr.lines().count() <= 2, "{stderr}");
        (output.status.code(), stderr)
    };

    let (code, stderr) = run_failing(&["/bin/echo"]);
    assert!(code == Some(126) && stderr.contains("denial log"), "expected a denial by the node: {stderr}");

    let (code, stderr) = run_failing(&["no-such-program"]);
    assert!(code == Some(127) && stderr.contains("no-such-program"), "{stderr}");
    assert_eq!(run_failing(&["/no/such/program"]).0, Some(127));

    fixture.node.deny_plans("this image has no profile");
    let (code, stderr) = run_failing(&["/bin/echo"]);
    assert!(code == Some(126) && stderr.contains("this image has no profile"), "{stderr}");

    fixture.kill_forwarder();
    let (code, stderr) = run_failing(&["/bin/echo"]);
    assert!(code == Some(126) && stderr.contains("nova-shim forward"), "{stderr}");
}

#[test]
#[ignore = "needs user namespaces"]
fn installs_every_filter_in_plan() {
    let fixture = Fixture::new();
    fixture.node.add_filter(filter::deny_one(libc::SYS_getsid, ENOSYS));
    let mut app = fixture.app();
    assert_eq!(app.run("session"), ENOSYS, "the errno filter should apply");
    assert_eq!(app.run("mount"), EPERM, "the notifying filter should apply");
}

#[test]
#[ignore = "needs user namespaces"]
fn landlock_overrides_node_verdict() {
    let fixture = Fixture::new();
    let path = fixture.path("program");
    write_script(&path, "#!/bin/sh\necho ran\n");
    let path = path.to_str().unwrap();
    fixture.node.allow(path);
    fixture.node.allow("/bin/sh");
    assert_eq!(fixture.run(&[path]).stdout, b"ran\n");

    fixture.node.restrict_exec_to(&[]);
    let output = fixture.run(&[path]);
    assert!(output.status.code() == Some(126) && output.stdout.is_empty(), "{output:?}");
    assert!(fixture.run(&["/bin/sh", "-c", "exit 0"]).status.success());
}

#[test]
#[ignore = "needs user namespaces"]
fn landlock_allows_rename_but_not_proc_mem() {
    let fixture = Fixture::new();
    let read_test_memory = format!("read /proc/{}/mem", std::process::id());
    let errno = fixture.app().run(&read_test_memory);
    assert_eq!(errno, EACCES, "memory should be protected even without execute restrictions");

    fixture.node.restrict_exec_to(&[&fixture::test_binary()]);
    let mut restricted = fixture.app();
    assert_eq!(restricted.run(&read_test_memory), EACCES);

    let file = fixture.path("dir/file");
    fs::create_dir(fixture.path("dir")).unwrap();
    fs::write(&file, "text").unwrap();
    assert_eq!(restricted.run(&format!("move-up {}", file.display())), 0);
    assert!(fixture.path("file").exists(), "the file was not moved");
}

#[test]
#[ignore = "needs user namespaces"]
fn script_requires_allowed_interpreter() {
    let fixture = Fixture::new();
    let script = fixture.path("script");
    let interpreter = fixture.path("interpreter");
    symlink("/bin/sh", &interpreter).unwrap();
    write_script(&script, &format!("#! {} -e\necho ran\n", interpreter.display()));
    let script = script.to_str().unwrap();
    fixture.node.allow(script);
    assert_eq!(fixture.run(&[script]).status.code(), Some(126));

    fixture.node.allow("/bin/sh");
    assert_eq!(fixture.run(&[script]).stdout, b"ran\n");

    let files = exec_targets(&fixture).pop().unwrap().files;
    let paths: Vec<_> = files.into_iter().map(|file| file.path).collect();
    assert_eq!(paths, [script, "/bin/sh"].map(node::canonical), "the interpreter symlink should be resolved");
}

#[test]
#[ignore = "needs user namespaces"]
fn hashes_program_in_app_mount_namespace() {
    let fixture = Fixture::new();
    for dir in ["a", "b"] {
        fs::create_dir(fixture.path(dir)).unwrap();
        write_script(&fixture.path(dir).join("run"), &format!("#!/bin/sh\necho {dir}\n"));
    }

    let path = fixture.path("b/run");
    let path = path.to_str().unwrap();
    fixture.node.allow(path);
    fixture.node.allow("/bin/sh");
    let output = fixture.command_with_mount("--bind a b", &[path]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "a\n", "{output:?}");

    let files = exec_targets(&fixture).pop().unwrap().files;
    let mounted_script = fixture.path("a/run");
    assert_eq!(files[0].path, node::canonical(path));
    assert_eq!(files[0].sha256, Some(node::sha256(mounted_script.to_str().unwrap())));
}

#[test]
#[ignore = "needs user namespaces"]
fn denies_memfd_and_deleted_programs() {
    let fixture = Fixture::new();
    let mut app = fixture.app();
    let copy = fixture.path("copy");
    fs::copy("/bin/true", &copy).unwrap();
    let copy = copy.to_str().unwrap();
    fixture.node.allow("/bin/true");
    assert_eq!(app.run("start /bin/true"), 0);

    for command in ["memory", "memory-by-path", &format!("deleted {copy}")] {
        assert_eq!(app.run(command), EPERM, "{command}");
        let files = exec_targets(&fixture).pop().unwrap().files;
        let [file] = &files[..] else { panic!("expected one file: {files:?}") };
        assert!(file.path.is_empty() && file.sha256 == Some(node::sha256("/bin/true")), "{command}: {file:?}");
    }

    assert_eq!(app.run("start /none"), ENOENT, "shells need ENOENT to continue their PATH search");
}

#[test]
#[ignore = "needs user namespaces"]
fn runs_many_pipelines() {
    let fixture = Fixture::new();
    for program in ["/bin/sh", "/usr/bin/tr", "/usr/bin/wc"] {
        fixture.node.allow(program);
    }

    fixture.node.set_delay(Duration::from_millis(1));
    let script = "i=0; while [ $i -lt 1000 ]; do
        [ $(printf x | tr x y | wc -c) -eq 1 ] || exit 3
        i=$((i+1)); done; echo $i";
    let output = fixture.run(&["sh", "-c", script]);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "1000\n", "{output:?}");
}

#[test]
#[ignore = "needs user namespaces"]
fn tolerates_processes_killed_mid_syscall() {
    let fixture = Fixture::new();
    fixture.node.allow("/bin/sh");
    fixture.node.allow("/usr/bin/tr");
    fixture.node.set_delay(Duration::from_millis(1));
    let script = "i=0; while [ $i -lt 500 ]; do
        tr x y < /dev/null & kill -9 $!
        i=$((i+1)); done; wait; echo x | tr x y";
    let output = fixture.run(&["sh", "-c", script]);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "y\n", "{output:?}");
}

#[test]
#[ignore = "needs user namespaces"]
fn landlock_stops_exec_path_race() {
    let fixture = Fixture::new();
    fixture.create_dirs(&["a", "b"]);
    let marker = fixture.path("mark");
    let allowed = fixture.path("a/run");
    write_script(&allowed, "#!/bin/sh\nexit 0\n");
    write_script(&fixture.path("b/run"), &format!("#!/bin/sh\necho >> {}\n", marker.display()));
    let allowed = allowed.to_str().unwrap();
    fixture.node.allow(allowed);
    fixture.node.allow("/bin/sh");

    // Control: without Landlock, the race defeats the node's verdict.
    let mut unrestricted = fixture.app();
    wait_until("the race to execute the forbidden program", || {
        unrestricted.run(&format!("flip {allowed}"));
        marker.exists()
    });
    fs::remove_file(&marker).unwrap();
    drop(unrestricted);

    fixture.node.restrict_exec_to(&[fixture.path("a").to_str().unwrap(), &fixture::test_binary()]);
    let mut restricted = fixture.app();
    for _ in 0..300 {
        restricted.run(&format!("flip {allowed}"));
    }
    assert_eq!(restricted.run(&format!("start {allowed}")), 0, "the allowed program should still run");
    assert!(!marker.exists(), "the forbidden program ran");
}

#[test]
#[ignore = "needs user namespaces"]
fn fails_closed_until_node_recovers() {
    let fixture = Fixture::new();
    fixture.node.set_hold(Duration::ZERO);
    let mut app = fixture.app();
    assert_eq!(app.run("session"), 0, "allowed");

    fixture.node.set_silent(true);
    assert_eq!(app.run("session"), EPERM);

    fixture.node.set_silent(false);
    assert_eq!(app.run("session"), 0);

    fixture.node.stop();
    assert_eq!(app.run("session"), EPERM, "the request should time out");
    assert_eq!(app.run("session"), EPERM, "the request should fail fast");

    fixture.node.start();
    wait_until("the forwarder to reconnect", || app.run("session") == 0);
    let number = u32::try_from(libc::SYS_getsid).unwrap();
    let is_timeout_report = |report: &(u32, bool, u64)| (report.0, report.1) == (number, true);
    wait_until("the timeout to be reported", || fixture.node.denials().iter().any(is_timeout_report));
}

#[test]
#[ignore = "needs user namespaces"]
fn ignores_late_verdict() {
    let fixture = Fixture::new();
    fixture.node.set_hold(Duration::ZERO);
    let mut app = fixture.app();
    assert_eq!(app.run("session"), 0, "the app should be running");

    // Late enough that even a descheduled forwarder cannot see the verdict before its deadline.
    fixture.node.set_delay(fixture::VERDICT_TIMEOUT * 6);
    assert_eq!(app.run("session"), EPERM);

    fixture.node.set_delay(Duration::ZERO);
    assert_eq!(app.run("session"), 0, "the late verdict must not apply to the next syscall");
}

#[test]
#[ignore = "needs user namespaces"]
fn validates_forwarder_uid_and_listener_fd() {
    let fixture = Fixture::new();
    fixture.node.allow("/bin/true");
    let output = fixture.run_with_forwarder_uid(12345, &["/bin/true"]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(126) && stderr.contains("--forwarder-uid"), "{stderr}");
    assert!(!fixture.accepts_as_listener(File::open("/dev/null").unwrap().into()));
    assert!(fixture.run(&["/bin/true"]).status.success(), "the forwarder should keep serving other clients");
}

#[test]
#[ignore = "needs user namespaces"]
fn hold_time_extends_verdict_timeout() {
    let fixture = Fixture::new();
    fixture.node.set_hold(Duration::from_secs(60));
    let mut app = fixture.app();
    fixture.node.set_delay(Duration::from_millis(fixture::VERDICT_TIMEOUT_MS + 1000));
    assert_eq!(app.run("session"), 0, "the hold time should extend the verdict timeout");
}

/// Returns a TCP stream with unsent data, whose last `close` blocks for `linger`, along with its peer.
fn slow_to_close(linger: Duration) -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let mut slow = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (reader, _) = listener.accept().unwrap();
    slow.set_nonblocking(true).unwrap();
    while slow.write(&[0; 64 * 1024]).is_ok() {}
    set_socket_linger(&slow, Some(linger)).unwrap();
    (slow, reader)
}

#[test]
#[ignore = "needs user namespaces"]
fn slow_close_does_not_block_syscalls() {
    // Long enough to serve as this test's hang deadline.
    let fixture = Fixture::new();
    let linger = Duration::from_secs(120);
    let mut app = fixture.app();
    let (slow, _reader) = slow_to_close(linger);
    let deadline = Instant::now() + linger;
    let _handover = fixture.pass_to_forwarder(slow.into());

    // Repeat so that some syscalls follow the forwarder's receipt of the descriptor.
    for _ in 0..100 {
        assert_eq!(app.run("session"), 0);
    }

    assert!(Instant::now() < deadline, "syscalls were blocked by the close");
}

#[test]
#[ignore = "needs user namespaces"]
fn fails_closed_after_forwarder_dies() {
    let fixture = Fixture::new();
    let mut app = fixture.app();
    fixture.node.allow("/bin/true");
    assert_eq!((app.run("session"), app.run("start /bin/true"), app.run("listen")), (0, 0, EPERM));
    fixture.kill_forwarder();
    assert_eq!((app.run("session"), app.run("start /bin/true"), app.run("listen")), (ENOSYS, ENOSYS, ENOSYS));
}

#[test]
#[ignore = "needs user namespaces"]
fn reports_uninspectable_exec() {
    let fixture = Fixture::new();
    let mut app = fixture.app();
    assert_eq!((app.run("start /none"), app.run("start /dev/null")), (ENOENT, EACCES));

    symlink("loop", fixture.path("loop")).unwrap();
    assert_eq!(app.run(&format!("start {}", fixture.path("loop").display())), libc::ELOOP);

    let number = u32::try_from(libc::SYS_execve).unwrap();
    let calls = fixture.node.calls();
    let uninspected = calls.iter().filter(|call| call.number == number && call.exec.is_none());
    assert_eq!(uninspected.count(), 1, "a PATH search should not cause denials");
}

#[test]
#[ignore = "needs user namespaces"]
fn reports_forbidden_syscall_before_failing_it() {
    // The mock node allows every syscall.
    let fixture = Fixture::new();
    let mut app = fixture.app();
    let x32 = libc::SYS_getpid | 0x4000_0000;
    for (command, call, errno) in
        [("mount", libc::SYS_mount, EPERM), ("listen", libc::SYS_seccomp, EPERM), ("x32", x32, ENOSYS)]
    {
        assert_eq!(app.run(command), errno, "{command}");
        assert_eq!(fixture.node.calls().pop().map(|call| call.number.into()), Some(call), "{command}");
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn flushes_denials_on_sigterm() {
    let fixture = Fixture::new();
    let mut app = fixture.app();
    assert_eq!(app.run("session"), 0);

    fixture.node.stop();
    assert_eq!(app.run("mount"), EPERM);

    // The forwarder is now in its longest reconnect backoff.
    fixture.node.start();
    fixture.terminate_forwarder();
    let number = u32::try_from(libc::SYS_mount).unwrap();
    wait_until("the denial report", || fixture.node.denials() == [(number, false, 1)]);
}
