//! Long streams through opaque tunnels, which go another way inside of the supervisor than short ones.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc::channel;
use std::time::Duration;

use nova_testkit::{Link, Node, PATIENCE, Plan, RULES, Upstream, X, is, rows};
use rustls::ClientConnection;
use serde_json::Value;

/// More than sockets and pipes of both sides can hold, and no multiple of anything.
const LONG: usize = 24 * 1024 * 1024 + 4321;

/// What stands at this place of every stream here; no two pieces of it are alike.
fn bytes_at(at: usize, len: usize) -> Vec<u8> {
    (at..at + len).map(|place| (place.wrapping_mul(2_654_435_761) >> 13) as u8).collect()
}

fn send_long(stream: &mut impl Write) -> std::io::Result<()> {
    let mut at = 0;
    while at < LONG {
        let len = (LONG - at).min(200_000);
        stream.write_all(&bytes_at(at, len))?;
        at += len;
    }
    Ok(())
}

/// Reads to the end in pieces of changing lengths, with a rest now and then so that everything in between fills up.
fn read_long(link: &mut Link) -> usize {
    let mut buffer = vec![0; 300_000];
    let mut at = 0;
    for round in 0.. {
        let most = [1, 77, 4096, 65_536, 300_000][round % 5];
        let read = link.read(&mut buffer[..most]).expect("no reset");
        if read == 0 {
            break;
        }
        assert_eq!(buffer[..read], bytes_at(at, read), "at {at}");
        at += read;
        if round % 200 == 0 {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    at
}

fn tunnel(node: &Node) -> Link {
    let mut link = node.proxy(X);
    link.send("CONNECT tcp.test:5432 HTTP/1.1\r\nHost: tcp.test:5432\r\n\r\n");
    assert!(nova_testkit::read_head(&mut link).expect("an answer").starts_with("HTTP/1.1 200"));
    link
}

#[test]
fn a_long_answer_arrives_byte_for_byte_while_the_app_still_speaks() {
    for half_close in [true, false] {
        let node = Node::with(Plan { half_close, ..Plan::default() });
        let _upstream = Upstream::start(&format!("{}:5432", node.ip(80)), |mut stream: TcpStream| {
            let mut asked = [0; 4];
            if stream.read_exact(&mut asked).is_ok() && send_long(&mut stream).is_ok() {
                // The other direction is as it was.
                let mut rest = Vec::new();
                let _ = stream.shutdown(Shutdown::Write);
                let _ = stream.read_to_end(&mut rest);
                assert_eq!(rest, b"thanks");
            }
        });
        let mut link = tunnel(&node);
        link.send("long");
        assert_eq!(read_long(&mut link), LONG);
        link.send("thanks");
        link.finish();
        let close = node.audited_once(|line| is(line, &[("kind", "close"), ("close", "done")]));
        assert_eq!(close["bytes_out"].as_u64(), Some(LONG as u64), "{close}");
        assert_eq!(close["bytes_in"].as_u64(), Some(10), "{close}");
    }
}

#[test]
fn a_long_answer_that_breaks_off_ends_in_a_reset() {
    for half_close in [true, false] {
        let node = Node::with(Plan { half_close, ..Plan::default() });
        let _upstream = Upstream::start(&format!("{}:5432", node.ip(80)), |mut stream: TcpStream| {
            let mut asked = [0; 4];
            if stream.read_exact(&mut asked).is_ok() && send_long(&mut stream).is_ok() {
                socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO)).expect("set");
            }
        });
        let mut link = tunnel(&node);
        link.send("long");
        // What was on its way when it broke may be lost; an end in good order would pass for all of it.
        let mut got = Vec::new();
        let ended = link.read_to_end(&mut got);
        assert!(got.iter().eq(&bytes_at(0, got.len())), "{} bytes", got.len());
        assert!(ended.is_err() || half_close, "a framed link says that it broke");
        node.audited_once(|line| is(line, &[("kind", "close"), ("close", "reset")]));
    }
}

#[test]
fn a_long_answer_that_nobody_reads_holds_up_no_other_tunnel() {
    let node = Node::start();
    let _upstream = Upstream::start(&format!("{}:5432", node.ip(80)), |mut stream: TcpStream| {
        let mut asked = [0; 4];
        if stream.read_exact(&mut asked).is_ok() {
            let _ = if &asked == b"long" { send_long(&mut stream) } else { stream.write_all(b"short") };
        }
    });
    let mut unread: Vec<Link> = (0..70).map(|_| tunnel(&node)).collect();
    for link in &mut unread {
        link.send("long");
    }
    let mut link = tunnel(&node);
    link.send("talk");
    link.finish();
    assert_eq!(link.rest().expect("a good end"), b"short");
    // More than have a pipe: each is served all the same.
    assert_eq!(read_long(&mut unread.remove(0)), LONG);
    assert_eq!(read_long(&mut unread.pop().expect("many")), LONG);
}

#[test]
fn a_long_answer_that_is_cut_holds_no_byte_that_nobody_sent() {
    let node = Node::with(Plan { half_close: false, ..Plan::default() });
    let _upstream = Upstream::start(&format!("{}:5432", node.ip(80)), |mut stream: TcpStream| {
        for at in (0..).step_by(100_000) {
            if stream.write_all(&bytes_at(at, 100_000)).is_err() {
                return;
            }
        }
    });
    let mut link = tunnel(&node);
    link.send("long");
    let mut at = 1 << 20;
    link.read_exact(&mut vec![0; at]).expect("its begin");
    // Slowly from now on, so that some of it is inside of the supervisor whenever it is cut.
    let reading = std::thread::spawn(move || {
        let mut buffer = vec![0; 16 * 1024];
        loop {
            let read = match link.read(&mut buffer) {
                Ok(read @ 1..) => read,
                end => return end.map_err(|error| error.kind()),
            };
            assert_eq!(buffer[..read], bytes_at(at, read), "at {at}");
            at += read;
            std::thread::sleep(Duration::from_millis(1));
        }
    });
    node.publish(&rows::edit_rule(RULES, "x-to-tcp", Value::Null));
    assert_eq!(reading.join().expect("only what was sent"), Err(ErrorKind::ConnectionReset));
    node.audited_once(|line| is(line, &[("kind", "close"), ("close", "policy_revoked")]));
}

/// As often as it takes to hit the moment in which the answer comes.
const TRIES: usize = 20;

#[test]
fn a_server_that_answers_a_long_upload_early_and_closes_is_heard() {
    const ANSWER: &[u8] = b"HTTP/1.1 413 Content Too Large\r\nContent-Length: 0\r\n\r\n";
    let client = ClientConnection::new(nova_testkit::config(None), "tcp.test".try_into().expect("a name"));
    let mut hello = Vec::new();
    client.expect("a client").write_tls(&mut hello).expect("a ClientHello");
    // A record of TLS that may follow a ClientHello before its answer.
    let piece = [&[0x17_u8, 3, 3, 0x40, 0][..], &[7; 16 * 1024]].concat();
    for half_close in [true, false] {
        let node = Node::with(Plan { half_close, ..Plan::default() });
        let _upstream = Upstream::start(&format!("{}:5432", node.ip(80)), |mut stream: TcpStream| {
            // All else stays unread, so the end is a reset.
            let _ = stream.read(&mut [0; 4]);
            let _ = stream.write_all(ANSWER);
        });
        for begin in [&b"PUT "[..], &hello].repeat(TRIES) {
            let mut link = tunnel(&node);
            let (mut sending, begin, piece) = (link.another(), begin.to_vec(), piece.clone());
            let upload = std::thread::spawn(move || {
                sending.send(begin);
                while sending.write_all(&piece).is_ok() {}
            });
            let mut answer = [0; ANSWER.len()];
            link.read_exact(&mut answer).expect("the whole answer");
            assert_eq!(answer, ANSWER);
            let _ = link.stream.shutdown(Shutdown::Both);
            upload.join().expect("no panic");
        }
    }
}

#[test]
fn what_an_app_says_before_it_leaves_reaches_a_server_that_still_greets_it() {
    for half_close in [true, false] {
        let node = Node::with(Plan { half_close, ..Plan::default() });
        let ((stuck, until_stuck), (hears, heard)) = (channel(), channel());
        let _upstream = Upstream::start(&format!("{}:5432", node.ip(80)), move |mut stream: TcpStream| {
            stream.set_write_timeout(Some(Duration::from_millis(300))).expect("set");
            while send_long(&mut stream).is_ok() {}
            stuck.send(()).expect("the test waits");
            let mut words = Vec::new();
            let _ = stream.read_to_end(&mut words);
            hears.send(words).expect("the test waits");
        });
        let mut link = tunnel(&node);
        until_stuck.recv_timeout(PATIENCE).expect("nobody reads the greeting");
        link.send("bye");
        link.finish();
        drop(link);
        assert_eq!(heard.recv_timeout(PATIENCE).expect("an end"), b"bye");
    }
}
