//! `nova-shim` between apps and a node that the test plays. The filter is a small one by hand; those of profiles are tested where they
//! are made.

mod app;
mod crowd;
mod filter;
mod forms;
mod guest;
mod kept;
mod node;
mod signals;
mod sys;
mod world;

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use nova_proto::syscalls::{Call, Start};
use rustix::net::sockopt::set_socket_linger;

use crate::common::eventually;
use world::World;

const EPERM: i32 = 1;
const ENOENT: i32 = 2;
const EACCES: i32 = 13;
const ENOSYS: i32 = 38;

/// The starts of programs that the node was asked about.
fn starts(world: &World) -> Vec<Start> {
    world.node.calls().into_iter().filter_map(|call: Call| call.start).collect()
}

/// By a program of its own: a file that this process has open for writing could not be started, nor could one that it had open
/// while another test was starting a program.
fn write_script(path: &Path, text: &str) {
    let write = "printf %s \"$1\" > \"$0\" && chmod 755 \"$0\"";
    assert!(Command::new("sh").args(["-c", write]).arg(path).arg(text).status().expect("sh").success());
}

/// The same for a program that is there.
fn copy_program(from: impl AsRef<OsStr>, to: impl AsRef<OsStr>) {
    assert!(Command::new("cp").arg(from).arg(to).status().expect("cp").success());
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_program_starts_after_the_node_has_seen_its_path_its_digest_and_its_arguments() {
    let world = World::new();
    world.node.allow("/bin/echo");
    let output = world.run(&["echo", "some", "words"]);
    assert!(output.status.success() && output.stdout == b"some words\n", "{output:?}");
    let starts = starts(&world);
    let [start] = &starts[..] else { panic!("one start: {starts:?}") };
    let [file] = &start.files[..] else { panic!("one file: {start:?}") };
    assert_eq!(file.path, node::canonical("/bin/echo"));
    assert_eq!(file.sha256, Some(node::digest("/bin/echo")));
    assert_eq!(start.arguments, [&b"echo"[..], b"some", b"words"]);
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_program_that_does_not_start_is_one_line_and_an_exit_code_as_of_a_shell() {
    let world = World::new();
    let said = |command: &[&str]| {
        let output = world.run(command);
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(errors.lines().count(), 1, "{errors}");
        (output.status.code(), errors)
    };
    let (code, errors) = said(&["/bin/echo"]);
    assert!(code == Some(126) && errors.contains("log of denials"), "refused by the node: {errors}");
    let (code, errors) = said(&["no-such-program"]);
    assert!(code == Some(127) && errors.contains("no-such-program"), "{errors}");
    assert_eq!(said(&["/no/such/program"]).0, Some(127));
    world.node.give_no_plan("this image has no profile");
    let (code, errors) = said(&["/bin/echo"]);
    assert!(code == Some(126) && errors.contains("this image has no profile"), "{errors}");
    world.kill_forwarder();
    let (code, errors) = said(&["/bin/echo"]);
    assert!(code == Some(126) && errors.contains("nova-shim forward"), "{errors}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn every_filter_of_a_plan_holds() {
    let world = World::new();
    world.node.add_filter(filter::without(nix::libc::SYS_getsid, ENOSYS));
    let mut app = world.app();
    assert_eq!((app.ask("session"), app.ask("mount")), (ENOSYS, EPERM), "the first refuses, the second asks");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn landlock_forbids_what_the_node_would_allow() {
    let world = World::new();
    let path = world.path("program");
    write_script(&path, "#!/bin/sh\necho ran\n");
    let path = path.to_str().expect("text");
    world.node.allow(path);
    world.node.allow("/bin/sh");
    assert_eq!(world.run(&[path]).stdout, b"ran\n");
    world.node.execute_only_in(&["/usr", "/bin", "/lib", "/lib64"]);
    let output = world.run(&[path]);
    assert!(output.status.code() == Some(126) && output.stdout.is_empty(), "{output:?}");
    assert!(world.run(&["/bin/sh", "-c", "exit 0"]).status.success());
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn an_app_moves_files_between_folders_and_reads_no_memory_of_processes_that_are_not_its_own() {
    let world = World::new();
    let other = format!("read /proc/{}/mem", std::process::id());
    assert_eq!(world.app().ask(&other), EACCES, "also where it may execute everything");
    world.node.execute_only_in(&["/usr", "/bin", "/lib", "/lib64", &world::own_program()]);
    let mut limited = world.app();
    assert_eq!(limited.ask(&other), EACCES);
    let file = world.path("folder/file");
    fs::create_dir(world.path("folder")).expect("a folder");
    fs::write(&file, "text").expect("written");
    assert_eq!(limited.ask(&format!("move-up {}", file.display())), 0);
    assert!(world.path("file").exists(), "it is where it was");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_script_runs_only_if_its_interpreter_may() {
    let world = World::new();
    let (script, interpreter) = (world.path("script"), world.path("interpreter"));
    symlink("/bin/sh", &interpreter).expect("a link");
    write_script(&script, &format!("#! {} -e\necho ran\n", interpreter.display()));
    let script = script.to_str().expect("text");
    world.node.allow(script);
    assert_eq!(world.run(&[script]).status.code(), Some(126));
    world.node.allow("/bin/sh");
    assert_eq!(world.run(&[script]).stdout, b"ran\n");
    let files = starts(&world).pop().expect("a start").files;
    let paths: Vec<_> = files.into_iter().map(|file| file.path).collect();
    assert_eq!(paths, [node::canonical(script), node::canonical("/bin/sh")], "not the link's name");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_program_is_read_as_the_app_sees_it_also_in_another_mount_namespace() {
    let world = World::new();
    for folder in ["a", "b"] {
        fs::create_dir(world.path(folder)).expect("a folder");
        write_script(&world.path(folder).join("run"), &format!("#!/bin/sh\necho {folder}\n"));
    }
    let path = world.path("b/run");
    let path = path.to_str().expect("text");
    world.node.allow(path);
    world.node.allow("/bin/sh");
    let output = world.command_with_mount("--bind a b", &[path]).output().expect("unshare starts");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "a\n", "{output:?}");
    let files = starts(&world).pop().expect("a start").files;
    let seen = world.path("a/run");
    assert_eq!(files[0].path, node::canonical(path));
    assert_eq!(files[0].sha256, Some(node::digest(seen.to_str().expect("text"))));
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn programs_in_memory_and_deleted_ones_have_no_path_and_do_not_start() {
    let world = World::new();
    let mut app = world.app();
    let copy = world.path("copy");
    fs::copy("/bin/true", &copy).expect("copied");
    let copy = copy.to_str().expect("text");
    world.node.allow("/bin/true");
    assert_eq!(app.ask("start /bin/true"), 0);
    for way in ["memory", "memory-by-path", &format!("deleted {copy}")] {
        assert_eq!(app.ask(way), EPERM, "{way}");
        let files = starts(&world).pop().expect("a start").files;
        let [file] = &files[..] else { panic!("one file: {files:?}") };
        assert!(file.path.is_empty() && file.sha256 == Some(node::digest("/bin/true")), "{way}: {file:?}");
    }
    assert_eq!(app.ask("start /none"), ENOENT, "as the kernel says, so that shells go on looking");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_thousand_pipelines_run_while_each_start_is_decided() {
    let world = World::new();
    for program in ["/bin/sh", "/usr/bin/tr", "/usr/bin/wc"] {
        world.node.allow(program);
    }
    world.node.take_time(Duration::from_millis(1));
    let script = "i=0; while [ $i -lt 1000 ]; do
        [ $(printf x | tr x y | wc -c) -eq 1 ] || exit 3
        i=$((i+1)); done; echo $i";
    let output = world.run(&["sh", "-c", script]);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "1000\n", "{output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn calls_of_programs_that_are_killed_meanwhile_disturb_no_other() {
    let world = World::new();
    world.node.allow("/bin/sh");
    world.node.allow("/usr/bin/tr");
    world.node.take_time(Duration::from_millis(1));
    let script = "i=0; while [ $i -lt 500 ]; do
        tr x y < /dev/null & kill -9 $!
        i=$((i+1)); done; wait; echo x | tr x y";
    let output = world.run(&["sh", "-c", script]);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "y\n", "{output:?}");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_path_that_another_thread_changes_meanwhile_starts_nothing_outside_of_landlocks_paths() {
    let world = World::new();
    for folder in ["a", "b"] {
        fs::create_dir(world.path(folder)).expect("a folder");
    }
    let (mark, good) = (world.path("mark"), world.path("a/run"));
    write_script(&good, "#!/bin/sh\nexit 0\n");
    write_script(&world.path("b/run"), &format!("#!/bin/sh\necho >> {}\n", mark.display()));
    let good = good.to_str().expect("text");
    world.node.allow(good);
    world.node.allow("/bin/sh");

    // Without Landlock the node's word is not enough: that is what the other half is held against.
    let mut free = world.app();
    eventually("the other program runs", || {
        free.ask(&format!("flip {good}"));
        mark.exists().then_some(())
    });
    fs::remove_file(&mark).expect("removed");
    drop(free);

    let places = [world.path("a").display().to_string(), world::own_program()];
    world.node.execute_only_in(&["/usr", "/bin", "/lib", "/lib64", &places[0], &places[1]]);
    let mut limited = world.app();
    for _ in 0..300 {
        limited.ask(&format!("flip {good}"));
    }
    assert_eq!(limited.ask(&format!("start {good}")), 0, "the good one still runs");
    assert!(!mark.exists(), "the other one ran");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn without_an_answer_calls_fail_in_time_and_a_node_that_is_back_decides_again() {
    let world = World::new();
    world.node.hold(Duration::ZERO);
    let mut app = world.app();
    assert_eq!(app.ask("session"), 0, "allowed");
    world.node.keep_silent(true);
    assert_eq!(app.ask("session"), EPERM);
    world.node.keep_silent(false);
    assert_eq!(app.ask("session"), 0);
    world.node.stop();
    assert_eq!(app.ask("session"), EPERM, "nobody answers in time");
    assert_eq!(app.ask("session"), EPERM, "nobody is waited for any more");
    world.node.start();
    eventually("the node decides again", || (app.ask("session") == 0).then_some(()));
    let number = u32::try_from(nix::libc::SYS_getsid).expect("a number");
    let is_it = |told: &(u32, bool, u64)| (told.0, told.1) == (number, true);
    eventually("it is told what it left unanswered", || world.node.refused().iter().any(is_it).then_some(()));
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn an_answer_that_comes_too_late_lets_nothing_go_on() {
    let world = World::new();
    world.node.hold(Duration::ZERO);
    let mut app = world.app();
    assert_eq!(app.ask("session"), 0, "it runs");
    // So much too late that a forwarder which the machine holds up does not find it in time.
    world.node.take_time(world::ANSWER * 6);
    assert_eq!(app.ask("session"), EPERM);
    world.node.take_time(Duration::ZERO);
    assert_eq!(app.ask("session"), 0, "and it is no answer to the next call");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn exec_trusts_no_forwarder_of_another_user_and_the_forwarder_takes_only_listeners() {
    let world = World::new();
    world.node.allow("/bin/true");
    let output = world.run_for_forwarder_of(12345, &["/bin/true"]);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(126) && errors.contains("--forwarder-uid"), "{errors}");
    assert!(!world.is_taken_for_a_listener(File::open("/dev/null").expect("open").into()));
    assert!(world.run(&["/bin/true"]).status.success(), "others are served as before");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_node_that_asks_people_is_waited_for_as_long_as_it_says() {
    let world = World::new();
    world.node.hold(Duration::from_secs(60));
    let mut app = world.app();
    world.node.take_time(Duration::from_millis(world::ANSWER_MS + 1000));
    assert_eq!(app.ask("session"), 0, "later than other nodes may answer");
}

/// A connection with bytes that nobody reads: whoever closes it last waits for as long as `linger`. Its other end comes with it.
fn slow_to_close(linger: Duration) -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("bound");
    let mut slow = TcpStream::connect(listener.local_addr().expect("an address")).expect("connected");
    let (reader, _) = listener.accept().expect("accepted");
    slow.set_nonblocking(true).expect("set");
    while slow.write(&[0; 64 * 1024]).is_ok() {}
    set_socket_linger(&slow, Some(linger)).expect("set");
    (slow, reader)
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_descriptor_that_takes_long_to_close_holds_up_no_call() {
    // Long enough to serve as this test's hang deadline.
    let (world, linger) = (World::new(), Duration::from_secs(120));
    let mut app = world.app();
    let (slow, _reader) = slow_to_close(linger);
    let deadline = Instant::now() + linger;
    let _given = world.give(slow.into());
    // Some of them come after the forwarder has taken it.
    for _ in 0..100 {
        assert_eq!(app.ask("session"), 0);
    }
    assert!(Instant::now() < deadline, "calls waited for the close");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn after_the_forwarders_death_calls_fail_and_the_app_gets_no_listener_of_its_own() {
    let world = World::new();
    let mut app = world.app();
    world.node.allow("/bin/true");
    assert_eq!((app.ask("session"), app.ask("start /bin/true"), app.ask("listen")), (0, 0, EPERM));
    world.kill_forwarder();
    assert_eq!((app.ask("session"), app.ask("start /bin/true"), app.ask("listen")), (ENOSYS, ENOSYS, ENOSYS));
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn the_node_hears_of_a_start_that_the_guest_refuses_because_it_cannot_look_at_the_file() {
    let world = World::new();
    let mut app = world.app();
    assert_eq!((app.ask("start /none"), app.ask("start /dev/null")), (ENOENT, EACCES));
    symlink("loop", world.path("loop")).expect("a link");
    assert_eq!(app.ask(&format!("start {}", world.path("loop").display())), nix::libc::ELOOP);
    let number = u32::try_from(nix::libc::SYS_execve).expect("a number");
    let calls = world.node.calls();
    let uninspected = calls.iter().filter(|call| call.number == number && call.start.is_none());
    assert_eq!(uninspected.count(), 1, "a search along PATH causes no denials");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn reports_forbidden_syscall_before_failing_it() {
    // This node allows every call.
    let world = World::new();
    let mut app = world.app();
    let x32 = nix::libc::SYS_getpid | 0x4000_0000;
    for (command, call, errno) in
        [("mount", nix::libc::SYS_mount, EPERM), ("listen", nix::libc::SYS_seccomp, EPERM), ("x32", x32, ENOSYS)]
    {
        assert_eq!(app.ask(command), errno, "{command}");
        assert_eq!(world.node.calls().pop().map(|call| call.number.into()), Some(call), "{command}");
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn flushes_denials_on_sigterm() {
    let world = World::new();
    let mut app = world.app();
    assert_eq!(app.ask("session"), 0);
    world.node.stop();
    assert_eq!(app.ask("mount"), EPERM);
    // The forwarder is now in its longest reconnect backoff.
    world.node.start();
    world.terminate_forwarder();
    let number = u32::try_from(nix::libc::SYS_mount).expect("a number");
    eventually("the node has the report", || (world.node.refused() == [(number, false, 1)]).then_some(()));
}
