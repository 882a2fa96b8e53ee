//! Black-box tests of the `nova-relay` process from the host side and the app side.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::os::unix::net::UnixListener;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nova_proto::frame::Framing;
use nova_proto::guest::IngressTarget;
use nova_proto::hello::{HEADER_LEN, Hello, HelloKind};
use nova_testkit::{TIMEOUT, free_port, wait_for};

use crate::common::{
    FIN, Guest, RST, TOKEN, data_record, encode_records, pattern, read_exact, read_records, read_to_end,
};

fn reset_on_close(stream: &TcpStream) {
    socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO)).unwrap();
}

#[test]
fn denies_wrong_token() {
    let (guest, _host) = Guest::started(true);
    for target in [guest.app_port().to_string(), "1".into()] {
        let (status, stream) = guest.dial_target(HelloKind::Tcp, &target, [0; 16]);
        assert_eq!(status, 3);
        assert_eq!(read_to_end(stream), b"");
    }

    guest.app.set_nonblocking(true).unwrap();
    assert_eq!(guest.app.accept().expect_err("the app should not have been dialed").kind(), ErrorKind::WouldBlock);
}

#[test]
fn denies_guest_only_hello_kinds() {
    let (guest, _host) = Guest::started(true);
    for (kind, target) in
        [(HelloKind::Proxy, ""), (HelloKind::Dependency, "a:1"), (HelloKind::Presence, ""), (HelloKind::Icmp, "")]
    {
        assert_eq!(guest.dial_target(kind, target, TOKEN).0, 3, "{kind:?}");
    }
}

#[test]
fn reports_undeclared_targets_as_absent() {
    let (guest, _host) = Guest::started(true);
    let port = guest.app_port();
    let proxy = guest.config.settings.proxy_port.to_string();
    for target in ["1", &format!("0{port}"), &format!("+{port}"), &format!("127.0.0.1:{port}"), &proxy, "app.sock"] {
        assert_eq!(guest.dial_target(HelloKind::Tcp, target, TOKEN).0, 2, "{target}");
    }

    for target in ["other.sock", "../app.sock", "./app.sock", "guest_15080"] {
        assert_eq!(guest.dial_target(HelloKind::Socket, target, TOKEN).0, 2, "{target}");
    }
}

#[test]
fn fails_without_caller_address() {
    let output = Guest::new(true, |config| config.workload_ip = Some(Ipv4Addr::LOCALHOST)).run_to_failure();
    assert!(String::from_utf8_lossy(&output.stderr).contains("ip route add local 192.0.0.8"), "{output:?}");
}

#[test]
fn reports_refused_connection() {
    let closed_port = free_port();
    let mut guest = Guest::new(true, |config| config.settings.ingress.push(IngressTarget::Tcp(closed_port)));
    guest.start();
    assert_eq!(guest.dial_target(HelloKind::Tcp, &closed_port.to_string(), TOKEN).0, 1);
    assert_eq!(guest.dial_target(HelloKind::Socket, "app.sock", TOKEN).0, 1);
}

#[test]
fn reports_connect_timeout() {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket.bind(&std::net::SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into()).unwrap();
    socket.listen(0).unwrap();
    let address = socket.local_addr().unwrap().as_socket().unwrap();

    // Connections that overflow the backlog keep retransmitting their SYN, so it stays full.
    let dial = |_| {
        let client = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        client.set_nonblocking(true).unwrap();
        let _ = client.connect(&address.into());
        client
    };

    let _backlog: Vec<_> = (0..10).map(dial).collect();
    let mut guest = Guest::new(true, |config| config.settings.ingress.push(IngressTarget::Tcp(address.port())));
    guest.start();
    assert_eq!(guest.dial_target(HelloKind::Tcp, &address.port().to_string(), TOKEN).0, 4);
}

#[test]
fn closes_silently_on_malformed_hello() {
    let (guest, _host) = Guest::started(true);
    let valid =
        Hello { kind: HelloKind::Tcp, framing: Framing::Records, token: TOKEN, target: "80".into() }.encode().unwrap();
    let corrupt = |index: usize, byte: u8| {
        let mut bytes = valid.clone();
        bytes[index] = byte;
        bytes
    };

    for hello in [b"GET / HTTP/1.1\r\nHost: a\r\n\r\n".to_vec(), corrupt(4, 9), corrupt(6, 0x80), corrupt(24, b'\n')] {
        let mut stream = guest.dial();
        stream.write_all(&hello).unwrap();
        let mut response = Vec::new();
        // Closing a Unix socket with unread data causes a reset. EOF and reset are both acceptable; a response is not.
        let _ = stream.read_to_end(&mut response);
        assert_eq!(response, b"", "{hello:?}");
    }
}

#[test]
fn times_out_incomplete_hello() {
    let (guest, _host) = Guest::started(true);
    let start = Instant::now();

    let mut streams: Vec<_> = (0..20).map(|_| guest.dial()).collect();
    for (index, stream) in streams.iter_mut().enumerate() {
        stream.write_all(&b"NOVR\x01\x10"[..index % 6]).unwrap();
    }

    for stream in streams {
        assert_eq!(read_to_end(stream), b"");
    }

    assert!(start.elapsed() < TIMEOUT, "hello timeouts should run concurrently: {:?}", start.elapsed());
}

#[test]
fn resets_app_without_supervisor() {
    let mut guest = Guest::new(true, |_| ());
    guest.start();

    // The reset may arrive before `connect` returns.
    let read = TcpStream::connect((Ipv4Addr::LOCALHOST, guest.config.settings.proxy_port)).and_then(|mut app| {
        app.set_read_timeout(Some(TIMEOUT))?;
        app.read(&mut [0; 1])
    });
    assert_eq!(read.unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
fn sends_exact_hello_bytes() {
    for framed in [false, true] {
        let (guest, mut host) = Guest::started(framed);
        let flags = u8::from(framed);
        let (presence, _open) = host.accept_bytes(HEADER_LEN);
        assert_eq!(presence, [&b"NOVR\x01\x05"[..], &[flags, 0], &TOKEN].concat());

        let _app = guest.dial_proxy();
        let (proxy, _open) = host.accept_bytes(HEADER_LEN);
        assert_eq!(proxy, [&b"NOVR\x01\x01"[..], &[flags, 0], &TOKEN].concat());

        let port = guest.config.settings.dependencies[0].port;
        let target = format!("db.t.nova:{port}");
        let _app = guest.dial_app_side(Ipv4Addr::new(127, 0, 1, 1), port);
        let (dependency, _open) = host.accept_bytes(HEADER_LEN + target.len());
        let len = u8::try_from(target.len()).unwrap();
        assert_eq!(dependency, [&b"NOVR\x01\x02"[..], &[flags, len], &TOKEN, target.as_bytes()].concat());
    }
}

#[test]
fn relays_server_first_protocols() {
    let (guest, mut host) = Guest::started(true);
    let (app, mut supervisor) = guest.egress(&mut host);
    supervisor.write_all(&data_record(b"220 hello\r\n")).unwrap();
    assert_eq!(read_exact(&app, 11), b"220 hello\r\n");
    let (supervisor, mut app) = guest.ingress();
    app.write_all(b"220 hello\r\n").unwrap();
    assert_eq!(read_exact(&supervisor, 14), data_record(b"220 hello\r\n"));

    let (guest, mut host) = Guest::started(false);
    let (app, mut supervisor) = guest.egress(&mut host);
    supervisor.write_all(b"220").unwrap();
    assert_eq!(read_exact(&app, 3), b"220");
}

#[test]
fn propagates_half_close_framed() {
    let (guest, mut host) = Guest::started(true);
    let (mut app, mut supervisor) = guest.egress(&mut host);
    app.write_all(b"req").unwrap();
    app.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_exact(&supervisor, 9), [&data_record(b"req"), FIN].concat());
    supervisor.write_all(&[&data_record(b"resp"), FIN].concat()).unwrap();
    assert_eq!(read_to_end(&app), b"resp");
    assert_eq!(read_to_end(&supervisor), b"");

    let (mut supervisor, mut app) = guest.ingress();
    supervisor.write_all(&[&data_record(b"req"), FIN].concat()).unwrap();
    assert_eq!(read_to_end(&app), b"req");
    app.write_all(b"resp").unwrap();
    drop(app);
    assert_eq!(read_to_end(&supervisor), [&data_record(b"resp"), FIN].concat());
}

/// A health check closes in this way every few seconds.
#[test]
fn frees_slot_when_app_ignores_close() {
    let mut guest = Guest::new(true, |config| config.settings.max_connections = 8);
    let _host = guest.host(15001);
    guest.start();

    let mut apps = Vec::new();
    for _ in 0..10 {
        let (mut supervisor, app) = guest.ingress();
        supervisor.write_all(&[&data_record(b"req"), FIN].concat()).unwrap();
        drop(supervisor);

        assert_eq!(read_to_end(&app), b"req");
        apps.push(app);
    }
}

#[test]
fn propagates_half_close_unframed() {
    let (guest, mut host) = Guest::started(false);
    let (mut app, mut supervisor) = guest.egress(&mut host);
    app.write_all(b"req").unwrap();
    app.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_to_end(&supervisor), b"req");
    supervisor.write_all(b"resp").unwrap();
    drop(supervisor);
    assert_eq!(read_to_end(&app), b"resp");

    let (mut supervisor, mut app) = guest.ingress();
    supervisor.write_all(b"req").unwrap();
    supervisor.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_to_end(&app), b"req");
    app.write_all(b"resp").unwrap();
    drop(app);
    assert_eq!(read_to_end(&supervisor), b"resp");
}

#[test]
fn propagates_reset_as_reset() {
    let (guest, mut host) = Guest::started(true);
    let (app, supervisor) = guest.egress(&mut host);
    reset_on_close(&app);
    drop(app);
    assert_eq!(read_to_end(&supervisor), RST);

    for final_bytes in [RST, b"", b"\x07\x00\x00", b"\x00\x00"] {
        let (mut supervisor, app) = guest.ingress();
        supervisor.write_all(final_bytes).unwrap();
        drop(supervisor);
        let error = (&app).read(&mut [0; 1]).expect_err("the app must not see a clean EOF");
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{final_bytes:?}");
    }
}

/// The kernel reports a reset only once, here to the relay's write, and then ends the unread data with EOF.
#[test]
fn propagates_reset_seen_by_write() {
    let (guest, mut host) = Guest::started(true);
    let (mut app, mut supervisor) = guest.egress(&mut host);

    app.set_write_timeout(Some(Duration::from_millis(300))).unwrap();
    while app.write(&[7; 65_536]).is_ok() {}
    reset_on_close(&app);
    drop(app);

    supervisor.write_all(&data_record(b"x")).unwrap();
    let wire = read_to_end(&supervisor);
    assert_eq!(&wire[wire.len() - RST.len()..], RST);
}

#[test]
fn relays_large_bodies_full_duplex() {
    for framed in [false, true] {
        let (guest, mut host) = Guest::started(framed);
        let (app, supervisor) = guest.egress(&mut host);

        let body = pattern(3_000_000);
        let wire = if framed { encode_records(&body, FIN) } else { body.clone() };
        std::thread::scope(|scope| {
            scope.spawn(|| {
                (&app).write_all(&body).unwrap();
                app.shutdown(Shutdown::Write).unwrap();
            });

            scope.spawn(|| {
                (&supervisor).write_all(&wire).unwrap();
                supervisor.shutdown(Shutdown::Write).unwrap();
            });

            let received = scope.spawn(|| read_to_end(&supervisor));
            assert!(read_to_end(&app) == body, "host to app, framed {framed}");

            let mut received = received.join().unwrap();
            if framed {
                let mut records = &received[..];
                let payload = read_records(&mut records);
                assert_eq!(records, b"", "nothing may follow FIN");
                received = payload;
            }

            assert!(received == body, "app to host, framed {framed}");
        });
    }
}

#[test]
fn dials_ingress_socket_by_name() {
    let (guest, _host) = Guest::started(true);
    let app = UnixListener::bind(guest.path("app.sock")).unwrap();
    let (status, mut supervisor) = guest.dial_target(HelloKind::Socket, "app.sock", TOKEN);
    assert_eq!(status, 0);
    let (stream, _) = app.accept().unwrap();
    supervisor.write_all(&[&data_record(b"hi"), FIN].concat()).unwrap();
    assert_eq!(read_to_end(stream), b"hi");
}

#[test]
fn queues_egress_without_starving_ingress() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard.min(4096), hard).unwrap();
    let mut guest = Guest::new(true, |config| config.settings.max_connections = 200);
    let mut host = guest.host(15001);
    guest.start();
    let (_presence, _open) = host.accept_bytes(HEADER_LEN);

    let mut apps: Vec<TcpStream> = (0..1000).map(|_| guest.dial_proxy()).collect();
    // A quarter of the 200 slots is reserved for the host.
    let mut relayed: Vec<_> = (0..150).map(|_| host.accept().1).collect();
    host.listener.set_nonblocking(true).unwrap();
    let error = host.listener.accept().expect_err("the connection limit should have been reached");
    assert_eq!(error.kind(), ErrorKind::WouldBlock);
    host.listener.set_nonblocking(false).unwrap();
    let _ingress = guest.ingress();

    // Each connection that the host closes admits the next queued one.
    for _ in 150..1000 {
        drop(relayed.remove(0));
        relayed.push(host.accept().1);
    }
    apps.iter().for_each(|stream| stream.set_nonblocking(true).unwrap());
    wait_for("only the last 150 connections to remain open", || {
        apps.retain(|stream| stream.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock));
        (apps.len() == 150).then_some(())
    });
}

#[test]
fn fails_over_between_instances() {
    let mut guest = Guest::new(true, |config| config.settings.host_ports = vec![15001, 15002]);
    let mut second = guest.host(15002);
    guest.start();
    let (app, mut supervisor) = guest.egress(&mut second);
    supervisor.write_all(&data_record(b"B")).unwrap();
    assert_eq!(read_exact(&app, 1), b"B");

    let mut first = guest.host(15001);
    let (_presence, _open) = first.accept_bytes(HEADER_LEN);
    drop(second);
    std::fs::remove_file(guest.path("host_15002")).unwrap();
    let (app, mut supervisor) = guest.egress(&mut first);
    supervisor.write_all(&data_record(b"A")).unwrap();
    assert_eq!(read_exact(&app, 1), b"A");
}

#[test]
fn deprioritizes_dead_instance() {
    let mut guest = Guest::new(true, |config| config.settings.host_ports = vec![15001, 15002]);
    let dead_instance = guest.host(15001);

    // Simulates a vsock muxer with no supervisor behind it, which accepts and closes.
    let _closer = std::thread::spawn(move || {
        while let Ok(stream) = dead_instance.listener.accept() {
            drop(stream)
        }
    });

    let mut second = guest.host(15002);
    guest.start();
    let (_presence, _open) = second.accept_bytes(HEADER_LEN);
    second.listener.set_nonblocking(true).unwrap();

    wait_for("a connection to reach the live instance", || {
        // The reset may arrive before `connect` returns.
        let _app = TcpStream::connect((Ipv4Addr::LOCALHOST, guest.config.settings.proxy_port));
        let deadline = Instant::now() + Duration::from_millis(100);
        while Instant::now() < deadline {
            if second.listener.accept().is_ok() {
                return Some(());
            }
        }

        None
    });
}

#[test]
fn reconnects_presence() {
    let (guest, mut host) = Guest::started(true);
    let (hello, first) = host.accept_bytes(HEADER_LEN);
    drop(first);
    let (reconnect_hello, _open) = host.accept_bytes(HEADER_LEN);
    assert_eq!(hello, reconnect_hello);
    drop(guest);
}

#[test]
fn reports_all_config_errors() {
    let guest = Guest::new(true, |config| {
        config.settings.host_ports.clear();
        config.settings.guest_port = 1024;
    });

    let mut relay = Command::new(env!("CARGO_BIN_EXE_nova-relay"));
    let mut child = relay.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let text = serde_json::to_vec(&guest.config).unwrap();
    child.stdin.take().unwrap().write_all(&text).unwrap();
    let output = child.wait_with_output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(message.contains("host_ports is empty") && message.contains("guest_port 1024"), "{message}");
}
