//! Programs of an image that have several names, as Debian's perl and everything in an image of BusyBox.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use super::copy_program;
use super::world::{Fixture, test_binary};
use crate::common::eventually;

/// An image below a layer that can be written, as containers have it.
const OVERLAY: &str = "-t overlay overlay -o lowerdir=image,upperdir=upper,workdir=work seen";

#[test]
#[ignore = "userns: needs user namespaces and overlayfs"]
fn runs_hard_link_after_inode_eviction() {
    let fixture = Fixture::new();
    for dir in ["image", "upper", "work", "seen"] {
        fs::create_dir(fixture.path(dir)).expect("a folder");
    }
    copy_program("/bin/true", fixture.path("image/one"));
    fs::hard_link(fixture.path("image/one"), fixture.path("image/other")).expect("linked");
    let (dir, program) = (fixture.path("seen"), fixture.path("seen/one").display().to_string());
    fixture.node.allow_all();
    fixture.node.restrict_exec_to(&["/usr", "/bin", "/lib", "/lib64", &program]);
    let script = "while read -r _; do \"$0\"; echo $?; done";
    let mut app = fixture.command_with_mount(OVERLAY, &["/bin/sh", "-c", script, &program]);
    let mut app = app.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("unshare starts");
    let mut stdin = app.stdin.take().expect("a pipe");
    let mut stdout = BufReader::new(app.stdout.take().expect("a pipe")).lines();
    let mut run_program = || {
        // Where nothing can be mounted it has ended.
        let _ = writeln!(stdin);
        stdout.next().map(|code| code.expect("text"))
    };
    let first = run_program().expect("the app exited early; this test needs overlayfs in a user namespace");
    assert_eq!(first, "0");
    // The kernel then forgets what nobody uses of it, as when memory runs short.
    let remount = Command::new("nsenter")
        .args(["--user", "--preserve-credentials", "--mount", "--target", &app.id().to_string(), "--"])
        .args(["mount", "-o", "remount"])
        .arg(dir)
        // The newer calls take no change of an overlay.
        .env("LIBMOUNT_FORCE_MOUNT2", "always")
        .status();
    assert!(remount.expect("nsenter starts").success());
    assert_eq!(run_program().as_deref(), Some("0"));
    drop(stdin);
    app.wait().expect("ended");
    // Nobody but root could remove it as the kernel made it.
    fs::set_permissions(fixture.path("work/work"), Permissions::from_mode(0o700)).expect("its mode");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn pins_hard_link_while_app_runs() {
    let fixture = Fixture::new();
    fs::copy("/bin/true", fixture.path("one")).expect("copied");
    fs::hard_link(fixture.path("one"), fixture.path("other")).expect("linked");
    let program = fixture.path("one").canonicalize().expect("a path");
    let text = program.to_str().expect("text");
    fixture.node.restrict_exec_to(&["/usr", "/bin", "/lib", "/lib64", &test_binary(), text]);
    let mut app = fixture.app();
    assert_eq!(app.run("session"), 0, "it runs");
    assert!(fixture.forwarder_has_open(&program));
    drop(app);
    eventually("it is closed", || (!fixture.forwarder_has_open(&program)).then_some(()));
}
