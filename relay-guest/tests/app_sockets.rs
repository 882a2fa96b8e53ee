//! Tests ingress to the app's Unix sockets and the status that the relay reports to the host.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::process::Command;

use nix::unistd::geteuid;
use nova_proto::hello::{HelloKind, HelloStatus};
use nova_testkit::wait_until;

use crate::common::process_guest::INIT;
use crate::common::{Guest, TOKEN};

#[test]
fn distinguishes_denied_from_refused() {
    let mut guest = Guest::new(true, |_| ());
    guest.is_confined = true;
    guest.start();
    let socket = guest.path("app.sock");
    let dial_status = || HelloStatus::from_byte(guest.dial_target(HelloKind::Socket, "app.sock", TOKEN).0);
    assert_eq!(dial_status(), Some(HelloStatus::Refused), "the app has not started yet");

    let app = UnixListener::bind(&socket).unwrap();
    for (mode, expected) in [(0o000, HelloStatus::Denied), (0o660, HelloStatus::Ok)] {
        fs::set_permissions(&socket, Permissions::from_mode(mode)).unwrap();
        assert_eq!(dial_status(), Some(expected), "{mode:03o}");
    }

    drop(app);

    // A process forked by another test may briefly hold the listener open.
    wait_until("the stale socket to refuse connections", || dial_status() == Some(HelloStatus::Refused));
    fs::remove_file(&socket).unwrap();
    let _app = UnixListener::bind(&socket).unwrap();
    assert_eq!(dial_status(), Some(HelloStatus::Ok));
}

#[test]
#[ignore = "needs root"]
fn sets_only_socket_supplementary_group() {
    assert!(geteuid().is_root(), "this test requires root");
    let args = ["exec", "--uid=64001", "--group=64002", "--", "grep", "-E", "^(Uid|Gid|Groups):", "/proc/self/status"];
    let output = Command::new(INIT).args(args).output().unwrap();
    let status = String::from_utf8_lossy(&output.stdout).replace('\t', " ");
    assert_eq!(status.lines().nth(2).map(str::trim), Some("Groups: 64002"), "{output:?}");
    assert!(status.starts_with("Uid: 64001 64001"), "{status}");
}
