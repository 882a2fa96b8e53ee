//! Tests executables with several hard links, such as Debian's perl or the BusyBox applets.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use nova_testkit::programs::copy_program;
use nova_testkit::wait_until;

use super::fixture::{Fixture, test_binary};

/// Mount arguments for a read-only image under a writable layer, as in a container.
const OVERLAY: &str = "-t overlay overlay -o lowerdir=image,upperdir=upper,workdir=work merged";

#[test]
#[ignore = "needs user namespaces (overlayfs)"]
fn runs_hard_link_after_inode_eviction() {
    let fixture = Fixture::new();
    fixture.create_dirs(&["image", "upper", "work", "merged"]);
    copy_program("/bin/true", fixture.path("image/one"));
    fs::hard_link(fixture.path("image/one"), fixture.path("image/other")).unwrap();
    let dir = fixture.path("merged");
    let program = fixture.path("merged/one").display().to_string();
    fixture.node.allow_all();
    fixture.node.restrict_exec_to(&[&program]);
    let script = "while read -r _; do \"$0\"; echo $?; done";
    let mut app = fixture.command_with_mount(OVERLAY, &["/bin/sh", "-c", script, &program]);
    let mut app = app.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut stdin = app.stdin.take().unwrap();
    let mut stdout = BufReader::new(app.stdout.take().unwrap()).lines();

    let mut run_program = || {
        // The write fails if the mount failed and the app has exited.
        let _ = writeln!(stdin);
        stdout.next().map(|code| code.unwrap())
    };

    let first = run_program().expect("the app exited early; this test requires overlayfs in a user namespace");
    assert_eq!(first, "0");

    // Remounting evicts unused dentries and inodes, as memory pressure would.
    let remount = Command::new("nsenter")
        .args(["--user", "--preserve-credentials", "--mount", "--target", &app.id().to_string(), "--"])
        .args(["mount", "-o", "remount"])
        .arg(dir)
        // overlayfs cannot be remounted through the new mount API.
        .env("LIBMOUNT_FORCE_MOUNT2", "always")
        .status();
    assert!(remount.expect("failed to run nsenter").success());
    assert_eq!(run_program().as_deref(), Some("0"));

    drop(stdin);
    app.wait().unwrap();

    // overlayfs creates this directory with mode 000, which would prevent cleanup.
    fs::set_permissions(fixture.path("work/work"), Permissions::from_mode(0o700)).unwrap();
}

#[test]
#[ignore = "needs user namespaces"]
fn pins_hard_link_while_app_runs() {
    let fixture = Fixture::new();
    fs::copy("/bin/true", fixture.path("one")).unwrap();
    fs::hard_link(fixture.path("one"), fixture.path("other")).unwrap();
    let program = fixture.path("one").canonicalize().unwrap();
    let text = program.to_str().unwrap();
    fixture.node.restrict_exec_to(&[&test_binary(), text]);
    let mut app = fixture.app();
    assert_eq!(app.run("session"), 0, "the app should be running");
    assert!(fixture.forwarder_has_open(&program));

    drop(app);
    wait_until("the forwarder to close the program", || !fixture.forwarder_has_open(&program));
}
