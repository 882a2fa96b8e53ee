//! A user of the guest who crowds the forwarder's socket.

use std::io::{ErrorKind, Read};

use nix::unistd::geteuid;

use super::world::World;
use crate::common::eventually;

#[test]
#[ignore = "root: needs root"]
fn silent_connections_of_one_user_hold_up_no_start_of_another() {
    assert!(geteuid().is_root(), "this test needs root");
    // On a busy machine some starts may take as long as the forwarder waits for the first of them.
    eventually("a start waits for none of them", || {
        let world = World::new();
        world.node.allow("/bin/true");
        // More than the forwarder serves at a time.
        let silent = world.silent_connections_of(12345, 300);
        assert!(world.run(&["/bin/true"]).status.success());
        silent[0].set_nonblocking(true).expect("set");
        let heard = (&silent[0]).read(&mut [0]).map_err(|error| error.kind());
        (heard == Err(ErrorKind::WouldBlock)).then_some(())
    });
}

#[test]
#[ignore = "kernel: needs Linux 6.16"]
fn whoever_has_no_plan_yet_leaves_nothing_behind_that_takes_long_to_close() {
    let world = World::new();
    assert!(!world.takes_descriptors_of_strangers(), "SO_PASSRIGHTS needs Linux 6.16");
}
