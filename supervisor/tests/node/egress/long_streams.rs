//! Long streams through opaque tunnels, which take a different copy path in the supervisor than short ones.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc::channel;
use std::time::Duration;

use nova_testkit::{GuestStream, Node, NodeOptions, POD_X, RULES, TIMEOUT, Upstream, client_hello, yaml_patch};
use serde_json::Value;

/// Stream length in bytes: larger than all socket and pipe buffers combined, and not aligned to any buffer size.
const STREAM_LEN: usize = 24 * 1024 * 1024 + 4321;

/// Returns `len` bytes of a position-dependent test pattern, starting at `offset`.
fn pattern_at(offset: usize, len: usize) -> Vec<u8> {
    (offset..offset + len).map(|position| (position.wrapping_mul(2_654_435_761) >> 13) as u8).collect()
}

fn send_pattern(stream: &mut impl Write) -> std::io::Result<()> {
    let mut offset = 0;
    while offset < STREAM_LEN {
        let len = (STREAM_LEN - offset).min(200_000);
        stream.write_all(&pattern_at(offset, len))?;
        offset += len;
    }
    Ok(())
}

/// Verifies the pattern until EOF and returns its length. Varies the read size and pauses periodically so that all
/// intermediate buffers fill up.
fn read_pattern(link: &mut GuestStream) -> usize {
    let mut buffer = vec![0; 300_000];
    let mut offset = 0;
    for round in 0.. {
        let max_len = [1, 77, 4096, 65_536, 300_000][round % 5];
        let read = link.read(&mut buffer[..max_len]).unwrap();
        if read == 0 {
            break;
        }

        assert_eq!(buffer[..read], pattern_at(offset, read), "at {offset}");
        offset += read;

        if round % 200 == 0 {
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    offset
}

fn open_tunnel(node: &Node) -> GuestStream {
    node.open_tunnel(POD_X, "tcp.test:5432")
}

#[test]
fn delivers_long_download_intact() {
    for half_close in [true, false] {
        let node = Node::start_with(NodeOptions { half_close, ..NodeOptions::default() });
        let _upstream = Upstream::start(&node.addr(80, 5432), |mut stream: TcpStream| {
            let mut request = [0; 4];
            if stream.read_exact(&mut request).is_ok() && send_pattern(&mut stream).is_ok() {
                // The other direction still works.
                let mut trailing = Vec::new();
                let _ = stream.shutdown(Shutdown::Write);
                let _ = stream.read_to_end(&mut trailing);
                assert_eq!(trailing, b"thanks");
            }
        });

        let mut link = open_tunnel(&node);
        link.send("long");
        assert_eq!(read_pattern(&mut link), STREAM_LEN);

        link.send("thanks");
        link.finish();
        let close = node.expect_record(&[("kind", "close"), ("close", "done")]);
        assert_eq!(close["bytes_out"].as_u64(), Some(STREAM_LEN as u64), "{close}");
        assert_eq!(close["bytes_in"].as_u64(), Some(10), "{close}");
    }
}

#[test]
fn propagates_upstream_reset() {
    for half_close in [true, false] {
        let node = Node::start_with(NodeOptions { half_close, ..NodeOptions::default() });
        let _upstream = Upstream::start(&node.addr(80, 5432), |mut stream: TcpStream| {
            let mut request = [0; 4];
            if stream.read_exact(&mut request).is_ok() && send_pattern(&mut stream).is_ok() {
                socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
            }
        });

        let mut link = open_tunnel(&node);
        link.send("long");

        // In-flight bytes may be lost. A clean EOF would make the truncated stream look complete.
        let mut received = Vec::new();
        let result = link.read_to_end(&mut received);
        assert!(received.iter().eq(&pattern_at(0, received.len())), "{} bytes", received.len());
        assert!(result.is_err() || half_close, "a framed link should report the reset");
        node.expect_record(&[("kind", "close"), ("close", "reset")]);
    }
}

#[test]
fn unread_downloads_do_not_block_tunnels() {
    let node = Node::start();
    let _upstream = Upstream::start(&node.addr(80, 5432), |mut stream: TcpStream| {
        let mut request = [0; 4];
        if stream.read_exact(&mut request).is_ok() {
            let _ = if &request == b"long" { send_pattern(&mut stream) } else { stream.write_all(b"short") };
        }
    });

    let mut unread: Vec<GuestStream> = (0..70).map(|_| open_tunnel(&node)).collect();
    for link in &mut unread {
        link.send("long");
    }

    let mut link = open_tunnel(&node);
    link.send("talk");
    link.finish();
    assert_eq!(link.read_remaining().unwrap(), b"short");

    // There are more tunnels than splice pipes, yet each one completes.
    assert_eq!(read_pattern(&mut unread.remove(0)), STREAM_LEN);
    assert_eq!(read_pattern(&mut unread.pop().unwrap()), STREAM_LEN);
}

#[test]
fn revocation_does_not_corrupt_stream() {
    let node = Node::start_with(NodeOptions { half_close: false, ..NodeOptions::default() });
    let _upstream = Upstream::start(&node.addr(80, 5432), |mut stream: TcpStream| {
        for offset in (0..).step_by(100_000) {
            if stream.write_all(&pattern_at(offset, 100_000)).is_err() {
                return;
            }
        }
    });

    let mut link = open_tunnel(&node);
    link.send("long");
    let mut offset = 1 << 20;
    link.read_exact(&mut vec![0; offset]).unwrap();

    // Read slowly, so that data is buffered in the supervisor when the stream is aborted.
    let reader = std::thread::spawn(move || {
        let mut buffer = vec![0; 16 * 1024];
        loop {
            let read = match link.read(&mut buffer) {
                Ok(read @ 1..) => read,
                end => return end.map_err(|error| error.kind()),
            };
            assert_eq!(buffer[..read], pattern_at(offset, read), "at {offset}");
            offset += read;
            std::thread::sleep(Duration::from_millis(1));
        }
    });

    node.publish(&yaml_patch::edit_rule(RULES, "x-to-tcp", Value::Null));
    assert_eq!(reader.join().unwrap(), Err(ErrorKind::ConnectionReset));
    node.expect_record(&[("kind", "close"), ("close", "policy_revoked")]);
}

/// Enough attempts to hit the race between the upload and the early response.
const ATTEMPTS: usize = 20;

#[test]
fn delivers_early_response_before_reset() {
    const RESPONSE: &[u8] = b"HTTP/1.1 413 Content Too Large\r\nContent-Length: 0\r\n\r\n";
    let hello = client_hello("tcp.test");

    // A TLS application data record, which may follow a ClientHello before the server responds.
    let tls_record = [&[0x17_u8, 3, 3, 0x40, 0][..], &[7; 16 * 1024]].concat();
    for half_close in [true, false] {
        let node = Node::start_with(NodeOptions { half_close, ..NodeOptions::default() });
        let _upstream = Upstream::start(&node.addr(80, 5432), |mut stream: TcpStream| {
            // Closing with unread data sends a reset.
            let _ = stream.read(&mut [0; 4]);
            let _ = stream.write_all(RESPONSE);
        });

        for prefix in [&b"PUT "[..], &hello].repeat(ATTEMPTS) {
            let mut link = open_tunnel(&node);
            let mut writer = link.duplicate();

            let prefix = prefix.to_vec();
            let tls_record = tls_record.clone();
            let upload = std::thread::spawn(move || {
                writer.send(prefix);
                while writer.write_all(&tls_record).is_ok() {}
            });

            let mut response = [0; RESPONSE.len()];
            link.read_exact(&mut response).unwrap();
            assert_eq!(response, RESPONSE);

            let _ = link.stream.shutdown(Shutdown::Both);
            upload.join().unwrap();
        }
    }
}

#[test]
fn flushes_app_data_after_app_closes() {
    for half_close in [true, false] {
        let node = Node::start_with(NodeOptions { half_close, ..NodeOptions::default() });
        let (blocked_tx, blocked_rx) = channel();
        let (received_tx, received_rx) = channel();
        let _upstream = Upstream::start(&node.addr(80, 5432), move |mut stream: TcpStream| {
            stream.set_write_timeout(Some(Duration::from_millis(300))).unwrap();
            while send_pattern(&mut stream).is_ok() {}
            blocked_tx.send(()).unwrap();
            let mut received = Vec::new();
            let _ = stream.read_to_end(&mut received);
            received_tx.send(received).unwrap();
        });

        let mut link = open_tunnel(&node);
        blocked_rx.recv_timeout(TIMEOUT).unwrap();
        link.send("bye");
        link.finish();
        drop(link);
        assert_eq!(received_rx.recv_timeout(TIMEOUT).unwrap(), b"bye");
    }
}
