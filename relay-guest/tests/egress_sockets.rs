//! The egress sockets: what a connection to each means to the supervisor.

use std::io::{IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};

use nova_proto::hello::HelloKind;
use nova_relay::config::EgressSocket;
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use crate::common::{FIN, Guest, TIMEOUT, TOKEN, data_record, read_exact, read_to_end};

/// A relay that was handed the proxy's socket and one of a dependency.
fn guest(framed: bool) -> Guest {
    let mut guest = Guest::new(framed, |config| {
        config.egress_sockets = vec![
            EgressSocket { name: "egress.sock".into(), dependency: None },
            EgressSocket { name: "db.sock".into(), dependency: Some("db.t.nova:5432".into()) },
        ];
    });
    let bind = |socket: &EgressSocket| UnixListener::bind(guest.path(&socket.name)).expect("bound");
    guest.fds.sockets = guest.config.egress_sockets.iter().map(bind).collect();
    guest
}

fn dial(guest: &Guest, name: &str) -> UnixStream {
    let stream = UnixStream::connect(guest.path(name)).expect("connected");
    stream.set_read_timeout(Some(TIMEOUT)).expect("set");
    stream
}

#[test]
fn hello_identifies_egress_socket() {
    let mut guest = guest(true);
    let mut host = guest.host(15001);
    guest.start();
    for (name, kind, target) in
        [("egress.sock", HelloKind::Unix, "egress.sock"), ("db.sock", HelloKind::Dependency, "db.t.nova:5432")]
    {
        let mut app = dial(&guest, name);
        let (hello, mut supervisor) = host.accept();
        assert_eq!((hello.kind, hello.target.as_str()), (kind, target));
        app.write_all(b"ask").expect("written");
        app.shutdown(Shutdown::Write).expect("half closed");
        let expected = [&data_record(b"ask"), FIN].concat();
        assert_eq!(read_exact(&supervisor, expected.len()), expected);
        supervisor.write_all(&[&data_record(b"answer"), FIN].concat()).expect("written");
        assert_eq!(read_to_end(&app), b"answer");
    }
}

#[test]
fn sockets_share_connection_limit() {
    let mut guest = guest(false);
    guest.config.max_connections = 4;
    let mut host = guest.host(15001);
    guest.start();
    // One of four is kept for the host.
    let mut open: Vec<_> = (0..3).map(|_| dial(&guest, "egress.sock")).collect();
    let mut relayed: Vec<_> = (0..3).map(|_| host.accept().1).collect();
    let mut queued = dial(&guest, "db.sock");
    queued.set_read_timeout(Some(std::time::Duration::from_millis(300))).expect("set");
    assert!(queued.read(&mut [0]).is_err(), "it waits");
    drop((open.pop(), relayed.pop()));
    assert_eq!(host.accept().0.kind, HelloKind::Dependency, "and has its turn");
}

#[test]
fn fails_to_start_with_missing_socket() {
    let mut guest = guest(true);
    guest.fds.sockets.pop();
    let output = guest.run_to_failure();
    assert!(!output.status.success());
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(message.contains("speaks of 2") && message.contains("1 were handed over"), "{message}");
}

/// Sends a byte that a descriptor comes with.
fn pass_descriptor(stream: &UnixStream) -> Result<usize, Errno> {
    let input = std::io::stdin();
    let descriptors = [input.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(stream, &[IoSlice::new(b"x")], &mut control, SendFlags::NOSIGNAL)
}

#[test]
#[ignore = "kernel: needs Linux 6.16"]
fn rejects_descriptors_from_app() {
    let mut guest = guest(true);
    let _host = guest.host(15001);
    let app = UnixListener::bind(guest.path("app.sock")).expect("bound");
    guest.start();
    assert_eq!(pass_descriptor(&dial(&guest, "egress.sock")), Err(Errno::PERM), "SO_PASSRIGHTS needs Linux 6.16");
    let (status, _supervisor) = guest.dial_target(HelloKind::Socket, "app.sock", TOKEN);
    assert_eq!(status, 0);
    let (accepted, _) = app.accept().expect("accepted");
    assert_eq!(pass_descriptor(&accepted), Err(Errno::PERM));
}
