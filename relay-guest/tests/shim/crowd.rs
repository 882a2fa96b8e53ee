//! A user of the guest who crowds the forwarder's socket.

use std::io::{ErrorKind, Read};

use nix::unistd::geteuid;

use super::world::Fixture;
use crate::common::eventually;

#[test]
#[ignore = "root: needs root"]
fn idle_connections_do_not_block_other_user() {
    assert!(geteuid().is_root(), "this test needs root");
    // On a busy machine some starts may take as long as the forwarder waits for the first of them.
    eventually("a start waits for none of them", || {
        let fixture = Fixture::new();
        fixture.node.allow("/bin/true");
        // More than the forwarder serves at a time.
        let idle = fixture.idle_connections_as(12345, 300);
        assert!(fixture.run(&["/bin/true"]).status.success());
        idle[0].set_nonblocking(true).expect("set");
        let read = (&idle[0]).read(&mut [0]).map_err(|error| error.kind());
        (read == Err(ErrorKind::WouldBlock)).then_some(())
    });
}

#[test]
#[ignore = "kernel: needs Linux 6.16"]
fn rejects_descriptors_before_plan() {
    let fixture = Fixture::new();
    assert!(!fixture.accepts_fd_before_plan(), "SO_PASSRIGHTS needs Linux 6.16");
}
