//! Programs of an image that have several names, as Debian's perl and everything in an image of BusyBox.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use super::copy_program;
use super::world::{World, own_program};
use crate::common::eventually;

/// An image below a layer that can be written, as containers have it.
const OVERLAY: &str = "-t overlay overlay -o lowerdir=image,upperdir=upper,workdir=work seen";

#[test]
#[ignore = "userns: needs user namespaces and overlayfs"]
fn a_program_with_several_names_starts_also_after_the_kernel_has_forgotten_them() {
    let world = World::new();
    for folder in ["image", "upper", "work", "seen"] {
        fs::create_dir(world.path(folder)).expect("a folder");
    }
    copy_program("/bin/true", world.path("image/one"));
    fs::hard_link(world.path("image/one"), world.path("image/other")).expect("linked");
    let (folder, program) = (world.path("seen"), world.path("seen/one").display().to_string());
    world.node.allow_all();
    world.node.execute_only_in(&["/usr", "/bin", "/lib", "/lib64", &program]);
    let script = "while read -r _; do \"$0\"; echo $?; done";
    let mut app = world.command_with_mount(OVERLAY, &["/bin/sh", "-c", script, &program]);
    let mut app = app.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("unshare starts");
    let mut to = app.stdin.take().expect("a pipe");
    let mut from = BufReader::new(app.stdout.take().expect("a pipe")).lines();
    let mut start = || {
        // Where nothing can be mounted it has ended.
        let _ = writeln!(to);
        from.next().map(|code| code.expect("text"))
    };
    let first = start().expect("the app exited early; this test needs overlayfs in a user namespace");
    assert_eq!(first, "0");
    // The kernel then forgets what nobody uses of it, as when memory runs short.
    let forgotten = Command::new("nsenter")
        .args(["--user", "--preserve-credentials", "--mount", "--target", &app.id().to_string(), "--"])
        .args(["mount", "-o", "remount"])
        .arg(folder)
        // The newer calls take no change of an overlay.
        .env("LIBMOUNT_FORCE_MOUNT2", "always")
        .status();
    assert!(forgotten.expect("nsenter starts").success());
    assert_eq!(start().as_deref(), Some("0"));
    drop(to);
    app.wait().expect("ended");
    // Nobody but root could remove it as the kernel made it.
    fs::set_permissions(world.path("work/work"), Permissions::from_mode(0o700)).expect("its mode");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn the_forwarder_has_such_a_program_open_as_long_as_the_app_runs() {
    let world = World::new();
    fs::copy("/bin/true", world.path("one")).expect("copied");
    fs::hard_link(world.path("one"), world.path("other")).expect("linked");
    let program = world.path("one").canonicalize().expect("a path");
    let text = program.to_str().expect("text");
    world.node.execute_only_in(&["/usr", "/bin", "/lib", "/lib64", &own_program(), text]);
    let mut app = world.app();
    assert_eq!(app.ask("session"), 0, "it runs");
    assert!(world.forwarder_has_open(&program));
    drop(app);
    eventually("it is closed", || (!world.forwarder_has_open(&program)).then_some(()));
}
