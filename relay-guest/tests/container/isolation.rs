//! Tests what a hostile image, and root in its container, cannot do.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nova_proto::container::Message;
use nova_proto::hello::HelloKind;
use nova_proto::link::CONSOLE_PORT;
use nova_testkit::programs::{copy_program, installed};
use serde_json::json;

use super::fixture::{Container, IDLE};
use crate::common::TOKEN;

/// Prints the errno of each syscall. The invalid socket type keeps a missing filter from opening a vsock.
const PROBE: &str = "
import ctypes
libc = ctypes.CDLL(None, use_errno=True)
def errno(*args):
    return ctypes.get_errno() if libc.syscall(*map(ctypes.c_long, args)) < 0 else 0
socket, clone, unshare, keyctl = {'x86_64': (41, 56, 272, 250), 'aarch64': (198, 220, 97, 219)}[__import__('os').uname()[4]]
print(errno(socket, 2, 1, 0), errno(socket, 40, 255, 0), errno(socket, 1 << 32 | 40, 255, 0), errno(socket, 2, 3, 1))
print(errno(425, 0, 0), errno(unshare, 0x10000000), errno(clone, 0x10000200, 0), errno(435, 0, 0), errno(keyctl, 999))
";

/// Adds the host's programs and libraries to the container.
fn share_host_programs(container: &mut Container) {
    for dir in ["/usr", "/lib", "/lib64"].into_iter().filter(|dir| fs::exists(dir).unwrap()) {
        container.share(dir, dir, true);
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn console_rejects_boot_token() {
    let mut container = Container::new(IDLE);
    container.boot();
    assert_eq!(container.dial(CONSOLE_PORT, HelloKind::Console, TOKEN).0, 3);
}

#[test]
#[ignore = "needs root and nova tools"]
fn container_cannot_open_vsock_or_user_namespace() {
    let mut container = Container::new(IDLE);
    share_host_programs(&mut container);
    let main = container.start();
    main.expect("up");
    let output = container.exec(&json!({"args": ["/usr/bin/python3", "-c", PROBE]})).finish();
    assert_eq!(output.success(), "0 1 1 1\n1 1 1 38 1\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn root_sees_only_its_container() {
    let script = "exec 2>&-; ps | grep -c 'nova-[ri]'; ls /proc/self/fd | xargs; grep CapBnd /proc/self/status
         for attempt in 'head -c1 /zero' 'head -c1 /share/zero' 'mknod /dev/zero2 c 1 5' 'ls /run/nova' \
             'sysctl -w kernel.domainname=x' 'ip link set lo down' 'chmod 666 /proc/self/fd/0'; do $attempt && echo $attempt; done; :";
    let mut container = Container::new(IDLE);
    mknod(&container.guest.path("image/zero"), SFlag::S_IFCHR, Mode::S_IRWXU, makedev(1, 5)).unwrap();
    container.share("image", "/share", false);
    let main = container.start();
    main.expect("up");
    assert_eq!(container.shell(script).success(), "0\n0 1 2\nCapBnd:\t00000000a00405fb\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn image_symlinks_stay_in_container() {
    let mut container = Container::new("ls /link/");
    container.write("host/passwd", "ghost:x:1:1:::\n");
    let host = container.dir("host");
    let image = container.dir("image");
    fs::remove_dir_all(image.join("etc")).unwrap();
    for link in ["etc", "link", "dev"] {
        symlink(&host, image.join(link)).unwrap();
    }
    container.mount("/link/volume", json!({"volume": {"directory": container.dir("volume")}}), false);
    container.config()["process"]["workdir"] = json!("/link/work");
    let expected = "hostname\nhosts\nmtab\nresolv.conf\nvolume\nwork\n";
    assert_eq!(container.run().success(), expected);
    container.config()["process"]["user"] = json!("ghost");
    container.run().expect_error(125, "ghost");
    assert_eq!(fs::read_dir(host).unwrap().count(), 1);

    symlink("/", image.join("root")).unwrap();
    container.mount("/root", json!("tmpfs"), false);
    container.run().expect_error(125, "/ is reserved");
}

#[test]
#[ignore = "needs root and nova tools"]
fn root_needs_allow_root() {
    let mut container = Container::new(&format!("/id -u; {IDLE}"));
    share_host_programs(&mut container);
    let id = container.guest.path("image/id");
    copy_program(installed("id"), &id);
    fs::set_permissions(id, fs::Permissions::from_mode(0o4755)).unwrap();
    container.config()["allow_root"] = json!(false);
    container.run().expect_error(125, "--allow-root-images");

    container.config()["process"]["user"] = json!("web");
    let main = container.start();
    main.expect("33\nup");
    container.exec(&json!({"args": ["id"], "user": "0:33"})).finish().expect_error(125, "--allow-root-images");
    container.open(&Message::Signal(9));
    assert_eq!((main.finish().code, container.wait()), (137, 137));

    container.config()["allow_root"] = json!(true);
    container.config()["process"]["args"] = json!(["/id", "-u"]);
    assert_eq!(container.run().success(), "0\n", "setuid programs such as sudo must work");
}
