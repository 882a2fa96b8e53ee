//! Sockets that the app serves on, and what the host hears when it does not.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::process::Command;

use nix::unistd::geteuid;
use nova_proto::hello::{Kind, Status};

use crate::common::{Guest, TOKEN, eventually};

#[test]
fn a_socket_that_is_closed_to_the_relay_is_told_from_one_on_which_nobody_listens() {
    let mut guest = Guest::new(true, |_| ());
    guest.is_confined = true;
    guest.start();
    let socket = guest.path("app.sock");
    let answer = || Status::from_byte(guest.dial_target(Kind::Socket, "app.sock", TOKEN).0);
    assert_eq!(answer(), Some(Status::Refused), "the app has not started yet");
    let app = UnixListener::bind(&socket).expect("bind");
    for (mode, wanted) in [(0o000, Status::Denied), (0o660, Status::Ok)] {
        fs::set_permissions(&socket, Permissions::from_mode(mode)).expect("chmod");
        assert_eq!(answer(), Some(wanted), "{mode:03o}");
    }
    drop(app);
    // A program that another test starts just now may have it open for a moment.
    eventually("the file that an app leaves is no app", || (answer() == Some(Status::Refused)).then_some(()));
    fs::remove_file(&socket).expect("removed, as an app does it that starts again");
    let _app = UnixListener::bind(&socket).expect("bind");
    assert_eq!(answer(), Some(Status::Ok));
}

#[test]
#[ignore = "root: needs root"]
fn of_other_groups_the_relay_is_only_in_the_one_of_the_sockets() {
    assert!(geteuid().is_root(), "this test needs root");
    let init = env!("CARGO_BIN_EXE_nova-init");
    let words = ["exec", "--uid=64001", "--group=64002", "--", "grep", "-E", "^(Uid|Gid|Groups):", "/proc/self/status"];
    let output = Command::new(init).args(words).output().expect("it runs");
    let said = String::from_utf8_lossy(&output.stdout).replace('\t', " ");
    assert_eq!(said.lines().nth(2).map(str::trim), Some("Groups: 64002"), "{output:?}");
    assert!(said.starts_with("Uid: 64001 64001"), "{said}");
}
