//! Tests the Unix sockets that the relay offers to the app for egress.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};

use nova_proto::guest::EgressSocket;
use nova_proto::hello::HelloKind;
use nova_relay::relay::handover::send_with_fds;
use rustix::io::Errno;

use crate::common::{FIN, Guest, TOKEN, data_record, read_exact, read_to_end};

/// Creates a guest with a proxy socket and a dependency socket.
fn guest(framed: bool) -> Guest {
    let mut guest = Guest::new(framed, |config| {
        config.egress_sockets = vec![
            EgressSocket { name: "egress.sock".into(), dependency: None },
            EgressSocket { name: "db.sock".into(), dependency: Some("db.t.nova:5432".into()) },
        ];
    });

    let bind = |socket: &EgressSocket| UnixListener::bind(guest.path(&socket.name)).unwrap();
    guest.fds.sockets = guest.config.egress_sockets.iter().map(bind).collect();
    guest
}

#[test]
fn hello_identifies_egress_socket() {
    let mut guest = guest(true);
    let mut host = guest.host(15001);
    guest.start();

    for (name, kind, target) in
        [("egress.sock", HelloKind::Unix, "egress.sock"), ("db.sock", HelloKind::Dependency, "db.t.nova:5432")]
    {
        let mut app = guest.dial_socket(name);
        let (hello, mut supervisor) = host.accept();
        assert_eq!((hello.kind, hello.target.as_str()), (kind, target));

        app.write_all(b"request").unwrap();
        app.shutdown(Shutdown::Write).unwrap();
        let expected = [&data_record(b"request"), FIN].concat();
        assert_eq!(read_exact(&supervisor, expected.len()), expected);

        supervisor.write_all(&[&data_record(b"response"), FIN].concat()).unwrap();
        assert_eq!(read_to_end(&app), b"response");
    }
}

#[test]
fn sockets_share_connection_limit() {
    let mut guest = guest(false);
    guest.config.settings.max_connections = 4;
    let mut host = guest.host(15001);
    guest.start();

    // One of the four slots is reserved for the host.
    let mut open: Vec<_> = (0..3).map(|_| guest.dial_socket("egress.sock")).collect();
    let mut relayed: Vec<_> = (0..3).map(|_| host.accept().1).collect();
    let mut queued = guest.dial_socket("db.sock");
    queued.set_read_timeout(Some(std::time::Duration::from_millis(300))).unwrap();
    assert!(queued.read(&mut [0]).is_err(), "the connection should be queued");

    drop((open.pop(), relayed.pop()));
    assert_eq!(host.accept().0.kind, HelloKind::Dependency, "the queued connection should proceed");
}

#[test]
fn fails_to_start_with_missing_socket() {
    let mut guest = guest(true);
    guest.fds.sockets.pop();
    let output = guest.run_to_failure();
    assert!(!output.status.success());
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(message.contains("requires 2 file descriptors") && message.contains("1 were received"), "{message}");
}

fn pass_descriptor(stream: &UnixStream) -> Result<(), Errno> {
    send_with_fds(stream, b'x', &[std::io::stdin().as_fd()])
}

#[test]
#[ignore = "needs user namespaces and Linux 6.16"]
fn rejects_descriptors_from_app() {
    // The relay would have to close any descriptor that it received, and `close` can block.
    let mut guest = guest(true);
    let _host = guest.host(15001);
    let app = UnixListener::bind(guest.path("app.sock")).unwrap();
    guest.start();
    let egress = guest.dial_socket("egress.sock");
    assert_eq!(pass_descriptor(&egress), Err(Errno::PERM), "SO_PASSRIGHTS requires Linux 6.16");

    let (status, _supervisor) = guest.dial_target(HelloKind::Socket, "app.sock", TOKEN);
    assert_eq!(status, 0);

    let (accepted, _) = app.accept().unwrap();
    assert_eq!(pass_descriptor(&accepted), Err(Errno::PERM));
}
