//! Hosts that answer in HTTP/2 as hardly any does: in the middle of something else, in part, or without a look at the request.

use std::collections::BTreeMap;
use std::io::Read;

use nova_testkit::h2::{DATA, END_STREAM, Event, Frame, GOAWAY, H2, HEADERS, NO_ERROR, WINDOW_UPDATE, frame};
use nova_testkit::secure::{Host, TlsServer, speaks};
use nova_testkit::{Link, Node, X, is, issue, read_answer, read_head};

/// Speaks HTTP/2 as `api.test`; `answer` gets the path of each request.
fn host(node: &Node, answer: impl Fn(&mut H2<TlsServer>, u32, &str) + Send + Sync + 'static) -> Host {
    let who = speaks(&issue(&node.web, "spiffe://web/api", "api.test"), &["h2"]);
    Host::start(&format!("{}:9443", node.ip(80)), who, move |_, tls| {
        let Ok(mut h2) = H2::server(tls) else { return };
        while let Ok(event) = h2.event() {
            if let Event::Headers { stream, fields, .. } = event {
                let path = nova_testkit::h2::find(&fields, ":path").expect("a path").to_owned();
                answer(&mut h2, stream, &path);
            }
        }
    })
}

fn request(method: &str, path: &str, body: usize) -> String {
    let length = if body > 0 { format!("Content-Length: {body}\r\n") } else { String::new() };
    format!(
        "{method} http://api.test:9443/v1/{path} HTTP/1.1\r\nHost: api.test:9443\r\n{length}\r\n{}",
        "b".repeat(body)
    )
}

/// All that came back, up to whatever ended it.
fn all_of(link: &mut Link) -> String {
    let mut all = Vec::new();
    let mut piece = [0; 4096];
    while let Ok(read @ 1..) = link.read(&mut piece) {
        all.extend_from_slice(&piece[..read]);
        if all.ends_with(b"0\r\n\r\n") {
            break;
        }
    }
    String::from_utf8(all).expect("text")
}

#[test]
fn an_answer_that_breaks_off_never_looks_whole_and_one_that_is_whole_always_does() {
    let node = Node::start();
    let _host = host(&node, |h2, stream, path| {
        h2.headers(stream, &[(":status", "200")], false);
        if path.ends_with("at-once") {
            return h2.reset(stream, NO_ERROR);
        }
        h2.data(stream, b"half", path.ends_with("whole"));
        if path.ends_with("goaway") {
            // Stream 0 was the last one: nothing of this request counts.
            let _ = h2.try_bytes(&frame(GOAWAY, 0, 0, &[0; 8]));
        } else {
            h2.reset(stream, NO_ERROR);
        }
    });
    for path in ["reset", "goaway", "at-once"] {
        let mut link = node.proxy(X);
        link.send(request("GET", path, 0));
        let text = all_of(&mut link);
        assert!(text.starts_with("HTTP/1.1 ") && !text.ends_with("0\r\n\r\n"), "{path}: {text}");
        node.audited_once(|line| line["path"] == format!("/v1/{path}") && line["close"] == "upstream_closed");
    }
    let mut link = node.proxy(X);
    link.send(request("GET", "whole", 0));
    let text = all_of(&mut link);
    assert!(text.contains("half") && text.ends_with("0\r\n\r\n"), "{text}");
}

#[test]
fn a_101_that_nobody_asked_for_is_no_answer_in_http2_either() {
    let node = Node::start();
    let _host = host(&node, |h2, stream, _| {
        h2.headers(stream, &[(":status", "101")], false);
        h2.headers(stream, &[(":status", "200")], true);
    });
    let mut link = node.proxy(X);
    link.send(request("GET", "a", 0));
    assert_eq!(read_answer(&mut link).expect("an answer").status, 502);
    node.audited_once(|line| is(line, &[("reason", "upstream_malformed"), ("detail", "unasked_upgrade")]));
}

/// Sends as much as it is given room for: 256 KiB of a download at first, and four bytes to whoever sends a body.
fn pour(mut h2: H2<TlsServer>) {
    const PIECE: [u8; 16_384] = [b'x'; 16_384];
    let (mut connection, mut streams, mut asked) = (65_535, BTreeMap::new(), Vec::new());
    while let Ok(Frame { kind, flags, stream, payload }) = h2.frame() {
        match kind {
            HEADERS => {
                h2.headers(stream, &[(":status", "200")], false);
                if flags & END_STREAM == 0 {
                    asked.push(stream);
                } else {
                    streams.insert(stream, 256 * 1024);
                }
            }
            WINDOW_UPDATE => {
                let more = i64::from(u32::from_be_bytes(payload[..4].try_into().expect("four bytes")));
                *if stream == 0 { &mut connection } else { streams.entry(stream).or_default() } += more;
            }
            _ => {}
        }
        while connection >= 4
            && let Some(stream) = asked.pop()
        {
            let _ = h2.try_bytes(&frame(DATA, END_STREAM, stream, b"fine"));
            connection -= 4;
        }
        for (stream, room) in &mut streams {
            while *room >= 16_384 && connection >= 16_384 {
                let _ = h2.try_bytes(&frame(DATA, 0, *stream, &PIECE));
                (*room, connection) = (*room - 16_384, connection - 16_384);
            }
        }
    }
}

#[test]
fn downloads_that_nobody_reads_hold_up_no_other_exchange_with_the_same_host() {
    let node = Node::start();
    let who = speaks(&issue(&node.web, "spiffe://web/api", "api.test"), &["h2"]);
    let _host = Host::start(&format!("{}:9443", node.ip(80)), who, |_, tls| {
        if let Ok(h2) = H2::server(tls) {
            pour(h2);
        }
    });
    let unread: Vec<Link> = (0..24)
        .map(|_| {
            let mut link = node.proxy(X);
            link.send(request("GET", "large", 0));
            assert!(read_head(&mut link).expect("a head").starts_with("HTTP/1.1 200"));
            link
        })
        .collect();
    for _ in 0..4 {
        let mut link = node.proxy(X);
        link.send(request("POST", "small", 1));
        assert_eq!(read_answer(&mut link).expect("an answer").text(), "fine");
    }
    drop(unread);
}

#[test]
#[ignore = "root: needs root to read the supervisor's /proc/PID/fd"]
fn an_upload_that_its_host_has_answered_unread_keeps_no_connection() {
    let node = Node::start();
    let _host = host(&node, |h2, stream, _| {
        h2.headers(stream, &[(":status", "200")], false);
        h2.data(stream, b"fine", true);
        // Takes its bytes, and never makes room for more.
        while h2.frame().is_ok() {}
    });
    let before = node.descriptors();
    let mut link = node.proxy(X);
    // It leaves in the middle of it.
    link.send(request("POST", "upload", 200_000).replace(": 200000", ": 5000000"));
    assert_eq!(read_answer(&mut link).expect("an answer").status, 200);
    drop(link);
    nova_testkit::settles(&node, before);
}

#[test]
fn what_an_app_has_sent_before_it_left_stands_in_the_log() {
    let node = Node::start();
    let (told, tell) = std::sync::mpsc::channel();
    let told = std::sync::Mutex::new(told);
    let _host = host(&node, move |h2, _, _| {
        let mut got = 0;
        while let Ok(event) = h2.event() {
            let Event::Data { bytes, end, .. } = event else { return };
            got += bytes.len();
            if end {
                told.lock().expect("no panic").send(got).expect("somebody waits");
                return;
            }
        }
    });
    let mut link = node.proxy(X);
    link.send(request("POST", "quiet", 40_000));
    assert_eq!(tell.recv().expect("all of it"), 40_000);
    drop(link);
    let line = node.audited_once(|line| line["path"] == "/v1/quiet");
    assert_eq!((&line["bytes_in"], &line["verdict"]), (&40_000.into(), &"allow".into()), "{line}");
}
