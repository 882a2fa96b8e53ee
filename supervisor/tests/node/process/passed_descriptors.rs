//! Peers that pass a socket whose last `close` blocks, on a kernel that cannot refuse descriptors.

use std::io::{IoSlice, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use nova_daemon::sys::Socket;
use nova_testkit::{Node, POD_B, POD_X, TIMEOUT, kernel, read_response, with_timeout};
use socket2::SockRef;

/// Sends `data` with a TCP socket that lingers for an hour, or until the returned peer is dropped.
fn pass_lingering(carrier: &UnixStream, data: &[u8], flags: MsgFlags) -> TcpStream {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    SockRef::from(&listener).set_recv_buffer_size(4096).unwrap();
    let mut lingering = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (peer, _) = listener.accept().unwrap();
    SockRef::from(&lingering).set_send_buffer_size(16384).unwrap();
    lingering.set_nonblocking(true).unwrap();
    while lingering.write(&[0; 4096]).is_ok() {}
    let rights = [ControlMessage::ScmRights(&[lingering.as_raw_fd()])];
    sendmsg::<()>(carrier.as_raw_fd(), &[IoSlice::new(data)], &rights, flags, None).unwrap();
    SockRef::from(&lingering).set_linger(Some(Duration::from_hours(1))).unwrap();
    peer
}

#[test]
fn lingering_descriptors_block_no_thread() {
    kernel::without_passrights(|| {
        let node = Node::start();
        let _plain = node.plain_upstream();
        let admin = || UnixStream::connect(node.dir.path().join("admin.sock")).unwrap();

        // Stop the supervisor meanwhile, so that it holds the last reference to what is passed.
        node.freeze();

        // Send more of each kind than the supervisor has threads to block.
        let mut attacks = Vec::new();
        for _ in 0..5 {
            // The descriptor is received by a read, left unread behind a bad hello, or attached to an out-of-band
            // byte.
            for (padding, flags) in [(0, MsgFlags::empty()), (512, MsgFlags::empty()), (0, MsgFlags::MSG_OOB)] {
                let mut guest = node.guest(POD_X).connect();
                guest.write_all(&vec![b'x'; padding]).unwrap();
                let peer = pass_lingering(&guest, b"x", flags);
                guest.write_all(b"x").unwrap();
                attacks.push((guest, peer));
            }

            let client = admin();
            let peer = pass_lingering(&client, b"x", MsgFlags::empty());
            attacks.push((client, peer));
        }

        node.signal(Signal::SIGCONT);

        // A write fails after the shutdown, but a hang-up needs the close, which the closer threads must reach.
        for (stream, _peer) in &attacks {
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            let result = std::io::copy(&mut &*stream, &mut std::io::sink());
            assert!(
                result.as_ref().err().is_none_or(|error| error.kind() == std::io::ErrorKind::ConnectionReset),
                "{result:?}"
            );
        }

        for _ in 0..4 {
            let mut link = node.connect_proxy(POD_B);
            link.send("GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n");
            assert_eq!(read_response(&mut link).unwrap().status, 200);
        }

        assert!(node.endpoint("b").is_some());
    });
}

#[test]
fn dropping_a_listener_does_not_block() {
    let dir = tempfile::tempdir().unwrap();
    // Created without SO_PASSRIGHTS, so it accepts descriptors on any kernel.
    let listener = UnixListener::bind(dir.path().join("s")).unwrap();
    let never_accepted = UnixStream::connect(dir.path().join("s")).unwrap();
    let _peer = pass_lingering(&never_accepted, b"x", MsgFlags::empty());
    with_timeout("the listener is dropped", || drop(Socket::from(OwnedFd::from(listener))));
}
