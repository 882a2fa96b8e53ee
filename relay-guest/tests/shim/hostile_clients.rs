//! Tests with an unprivileged guest user that abuses the forwarder's socket.

use std::io::{ErrorKind, Read};

use nix::unistd::geteuid;
use nova_testkit::wait_for;

use super::fixture::Fixture;

#[test]
#[ignore = "needs root"]
fn idle_connections_do_not_block_other_user() {
    assert!(geteuid().is_root(), "this test requires root");
    // Retry, because on a loaded machine the exec may outlast the forwarder's timeout for the first idle connection.
    wait_for("an exec that is not delayed by idle connections", || {
        let fixture = Fixture::new();
        fixture.node.allow("/bin/true");

        // More connections than the forwarder serves concurrently.
        let idle = fixture.idle_connections_as(12345, 300);
        assert!(fixture.run(&["/bin/true"]).status.success());

        idle[0].set_nonblocking(true).unwrap();
        let read = (&idle[0]).read(&mut [0]).map_err(|error| error.kind());
        (read == Err(ErrorKind::WouldBlock)).then_some(())
    });
}

#[test]
#[ignore = "needs user namespaces and Linux 6.16"]
fn rejects_descriptors_before_plan() {
    // Otherwise any user could pass the forwarder a descriptor that blocks on `close`.
    let fixture = Fixture::new();
    assert!(!fixture.accepts_fd_before_plan(), "SO_PASSRIGHTS requires Linux 6.16");
}
