//! Regression tests for truncation, premature close and connection mix-ups known from other relays.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nova_proto::hello::HelloKind;

use crate::common::{
    FIN, Guest, RST, TOKEN, data_record, encode_records, pattern, read_exact, read_records, read_to_end,
};

const MEBIBYTE: usize = 1 << 20;
/// Larger than the host's socket buffer, but smaller than that buffer, the relay's buffer and the relay's socket buffer
/// combined.
const BUFFERED_LEN: usize = 256 * 1024;

#[test]
fn delivers_response_after_half_close() {
    let response = pattern(MEBIBYTE);
    let (guest, mut host) = Guest::started(true);

    let (mut app, mut supervisor) = guest.egress(&mut host);
    app.write_all(b"ten bytes!").unwrap();
    app.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_records(&supervisor), b"ten bytes!");
    let wire = encode_records(&response, FIN);
    std::thread::scope(|scope| {
        scope.spawn(|| supervisor.write_all(&wire).unwrap());
        assert!(read_to_end(&app) == response, "egress response differs");
    });

    let (mut supervisor, mut app) = guest.ingress();
    supervisor.write_all(&[&data_record(b"ten bytes!"), FIN].concat()).unwrap();
    assert_eq!(read_to_end(&app), b"ten bytes!");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            app.write_all(&response).unwrap();
            app.shutdown(Shutdown::Both).unwrap();
        });
        assert!(read_records(&supervisor) == response, "ingress response differs");
    });
}

#[test]
fn simultaneous_close_spares_later_streams() {
    let (guest, mut host) = Guest::started(true);
    for index in 0..3000 {
        let (mut app, mut supervisor) = guest.egress(&mut host);
        app.write_all(b"a").unwrap();
        assert_eq!(read_exact(&supervisor, 4), data_record(b"a"), "connection {index}");
        supervisor.write_all(&data_record(b"b")).unwrap();
        assert_eq!(read_exact(&app, 1), b"b", "connection {index}");
        drop((app, supervisor));
    }
}

#[test]
fn delivers_response_despite_unread_data() {
    let response = pattern(MEBIBYTE);
    let (guest, mut host) = Guest::started(true);
    // Egress: the host sends FIN and closes while the app is still writing.
    let (mut app, supervisor) = guest.egress(&mut host);
    app.write_all(b"req").unwrap();
    assert_eq!(read_exact(&supervisor, 6), data_record(b"req"));
    let wire = encode_records(&response, FIN);
    let sender = std::thread::spawn(move || (&supervisor).write_all(&wire).unwrap());
    assert!(read_slowly_while_writing(&mut app) == response, "egress response differs");
    sender.join().unwrap();

    // Ingress: the app responds and closes. Data still in its send buffer would be lost, so the response must fit in
    // the buffers along the path.
    let response = pattern(BUFFERED_LEN);
    let (mut supervisor, mut app) = guest.ingress();
    supervisor.write_all(&data_record(b"req")).unwrap();
    assert_eq!(read_exact(&app, 3), b"req");
    let body = response.clone();
    let sender = std::thread::spawn(move || {
        app.write_all(&body).unwrap();
        app.shutdown(Shutdown::Write).unwrap();
        while !has_sent_all(&app) {
            std::thread::sleep(Duration::from_millis(1));
        }
        // Wait for more data from the host, then close without reading it.
        let _ = app.peek(&mut [0]);
    });
    let head = read_exact(&supervisor, 3);
    supervisor.write_all(&data_record(b"more")).unwrap();
    std::thread::sleep(Duration::from_millis(50));
    let first = read_exact(&supervisor, usize::from(u16::from_be_bytes([head[1], head[2]])));
    let rest = read_records(&supervisor);
    assert!([first, rest].concat() == response, "ingress response differs");
    sender.join().unwrap();
}

/// Returns whether the peer has acknowledged all data and the FIN, that is, whether `stream` is in FIN-WAIT-2.
fn has_sent_all(stream: &TcpStream) -> bool {
    let port = format!(":{:04X}", stream.local_addr().unwrap().port());
    let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
    sockets.lines().any(|line| {
        let mut columns = line.split_whitespace().skip(1);
        columns.next().is_some_and(|local| local.ends_with(&port)) && columns.nth(1) == Some("05")
    })
}

fn read_slowly_while_writing(app: &mut TcpStream) -> Vec<u8> {
    let mut body = Vec::new();
    let mut buffer = vec![0; 64 * 1024];
    loop {
        match app.read(&mut buffer).unwrap() {
            0 => return body,
            read => body.extend_from_slice(&buffer[..read]),
        }
        // Fails once the relay has closed the connection.
        let _ = app.write(b"x");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn flushes_upload_after_sender_closes() {
    let body = pattern(4 * MEBIBYTE);
    let (guest, mut host) = Guest::started(true);
    let (mut app, supervisor) = guest.egress(&mut host);
    let sent = body.clone();
    let sender = std::thread::spawn(move || app.write_all(&sent).unwrap());
    let received = read_records(SlowReader(&supervisor));
    assert!(received == body, "{} of {} bytes", received.len(), body.len());
    sender.join().unwrap();
}

#[test]
fn flushes_response_before_reset() {
    let response = pattern(MEBIBYTE);
    let (guest, mut host) = Guest::started(true);
    let (mut app, mut supervisor) = guest.egress(&mut host);
    let wire = encode_records(&response, RST);
    let sender = std::thread::spawn(move || supervisor.write_all(&wire).unwrap());

    let mut received = Vec::new();
    let mut buffer = vec![0; 16 * 1024];
    let result = loop {
        std::thread::sleep(Duration::from_millis(5));
        match app.read(&mut buffer) {
            Ok(read @ 1..) => received.extend_from_slice(&buffer[..read]),
            result => break result,
        }
    };
    assert!(received == response, "{} of {} bytes", received.len(), response.len());
    assert_eq!(result.expect_err("expected a reset instead of a clean EOF").kind(), ErrorKind::ConnectionReset);
    sender.join().unwrap();
}

/// A reader that sleeps before each read and returns at most 16 KiB.
struct SlowReader<'a>(&'a UnixStream);

impl Read for SlowReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> std::io::Result<usize> {
        std::thread::sleep(Duration::from_millis(1));
        let len = buf.len().min(16 * 1024);
        self.0.read(&mut buf[..len])
    }
}

#[test]
fn sends_app_greeting_after_status() {
    let (guest, _host) = Guest::started(false);
    let server = std::thread::scope(|scope| {
        scope.spawn(|| {
            let (mut app, _) = guest.app.accept().unwrap();
            app.write_all(b"220 hi\r\n").unwrap();
            app
        });

        let (status, supervisor) = guest.dial_target(HelloKind::Tcp, &guest.app_port().to_string(), TOKEN);
        assert_eq!(status, 0);
        assert_eq!(read_exact(&supervisor, 8), b"220 hi\r\n");
        supervisor
    });
    drop(server);
}
