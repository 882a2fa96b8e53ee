//! Answers arrive whole, however their server ends them: frame by frame as Go, Node, Java and others do.

use std::io::{self, Read, Write};
use std::time::Duration;

use nova_testkit::h2::{Event, H2, Reply, find, head};
use nova_testkit::secure::{Host, speaks};
use nova_testkit::{A, Link, Node, Plan, X, is, issue, read_answer_to, read_head, read_request};
use serde_json::{Value, json};

/// How a server sends a body: the pieces, then the end, which may be part of the last piece.
struct Ending {
    pieces: &'static [usize],
    end: End,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    /// Is on the last piece, or on the head when there is none.
    Last,
    /// Is an empty piece of its own.
    Empty,
    /// Is an empty piece after another empty one.
    Twice,
    /// Is trailers.
    Trailers,
}

const ENDINGS: &[Ending] = &[
    Ending { pieces: &[], end: End::Last },
    Ending { pieces: &[], end: End::Empty },
    Ending { pieces: &[], end: End::Twice },
    Ending { pieces: &[], end: End::Trailers },
    Ending { pieces: &[0, 5], end: End::Last },
    Ending { pieces: &[5], end: End::Empty },
    Ending { pieces: &[5, 0, 5], end: End::Empty },
    Ending { pieces: &[5, 0], end: End::Trailers },
    Ending { pieces: &[4096, 4096, 1], end: End::Twice },
    Ending { pieces: &[16_384, 16_384, 16_384, 16_383], end: End::Empty },
    // The whole window of a stream: what ends it then must need no room.
    Ending { pieces: &[16_384; 16], end: End::Empty },
    Ending { pieces: &[16_384; 16], end: End::Trailers },
];

impl Ending {
    fn body(&self) -> Vec<u8> {
        (0..self.pieces.iter().sum()).map(|at: usize| u8::try_from(at % 251).expect("small")).collect()
    }

    fn send<S: Read + Write>(&self, h2: &mut H2<S>, stream: u32, method: &str, status: &str, is_announced: bool) {
        let body = self.body();
        let length = body.len().to_string();
        let mut fields = vec![(":status", status)];
        if is_announced {
            fields.push(("content-length", &length));
        }
        let sends = method != "HEAD" && status == "200";
        let pieces = if sends { self.pieces } else { &[] };
        h2.headers(stream, &fields, pieces.is_empty() && self.end == End::Last);
        let mut from = 0;
        for (at, piece) in pieces.iter().enumerate() {
            h2.data(stream, &body[from..from + piece], self.end == End::Last && at + 1 == pieces.len());
            from += piece;
        }
        match self.end {
            End::Last => {}
            End::Trailers if sends => h2.headers(stream, &[("x-sum", "1")], true),
            End::Empty | End::Trailers => h2.data(stream, &[], true),
            End::Twice => {
                h2.data(stream, &[], false);
                // As a server that finds out later that this was all.
                std::thread::sleep(Duration::from_millis(5));
                h2.data(stream, &[], true);
            }
        }
    }
}

/// A host that answers `/v1/<ending>/<status>/<announced>`, and notes what it is told of streams that it has answered.
fn host(node: &Node) -> Host {
    let certificate = issue(&node.web, "spiffe://web/api", "api.test");
    Host::start(&format!("{}:9443", node.ip(80)), speaks(&certificate, &["h2"]), |connection, tls| {
        let Ok(mut h2) = H2::server(tls) else { return };
        while let Ok(event) = h2.event() {
            match event {
                Event::Headers { stream, fields, .. } => {
                    let (method, path) = find(&fields, ":method").zip(find(&fields, ":path")).expect("a request");
                    let words: Vec<_> = path.split('/').collect();
                    let ending = &ENDINGS[words[2].parse::<usize>().expect("a number")];
                    ending.send(&mut h2, stream, method, words[3], words[4] == "announced");
                }
                Event::Reset { stream, code } => connection.saw(format!("stream {stream} is reset with {code}")),
                _ => {}
            }
        }
    })
}

/// Each ending with each method and status, with and without a length in the head.
fn each(mut ask: impl FnMut(&Ending, &str, u16, &str)) -> usize {
    let mut asked = 0;
    for (at, ending) in ENDINGS.iter().enumerate() {
        for (method, status) in [("GET", 200), ("HEAD", 200), ("GET", 204), ("GET", 304)] {
            for length in ["announced", "open"] {
                // RFC 9110, section 8.6: there is none in a 204.
                if (status, length) != (204, "announced") {
                    ask(ending, method, status, &format!("/v1/{at}/{status}/{length}"));
                    asked += 1;
                }
            }
        }
    }
    asked
}

fn start() -> Node {
    Node::with(Plan::default().edit_rule("x-to-api", json!({"http": {"methods": ["GET", "HEAD"]}})))
}

/// Every line says that all went well, and no stream of the host was reset.
fn all_done(node: &Node, host: &Host, asked: usize) {
    let is_asked =
        |line: &Value| is(line, &[("kind", "request"), ("direction", "egress")]) && line["method"] != "CONNECT";
    let lines = node.audited(asked, is_asked);
    for line in lines {
        assert!(is(&line, &[("verdict", "allow"), ("close", "done")]), "{line}");
    }
    // The library waits for the length that a 304 announces, and says PROTOCOL_ERROR when that caller has its answer already.
    let resets: Vec<_> = host.log.all().into_iter().filter(|seen| !seen.head.ends_with("with 1")).collect();
    assert_eq!(resets, []);
}

#[test]
fn an_answer_in_http2_arrives_whole_in_http2_however_it_ends() {
    let node = start();
    let host = host(&node);
    let mut link = node.proxy(X);
    link.send("CONNECT api.test:9443 HTTP/1.1\r\nHost: api.test:9443\r\n\r\n");
    assert!(read_head(&mut link).expect("an answer").starts_with("HTTP/1.1 200"));
    let mut h2 = H2::client(link);
    let mut stream = 1;
    let asked = each(|ending, method, status, path| {
        h2.headers(
            stream,
            &[(":method", method), (":scheme", "http"), (":authority", "api.test:9443"), (":path", path)],
            true,
        );
        let reply = h2.reply(stream);
        stream += 2;
        check(ending, method, status, path, &reply);
    });
    all_done(&node, &host, asked);
}

fn check(ending: &Ending, method: &str, status: u16, path: &str, reply: &Reply) {
    assert_eq!((reply.status(), reply.reset), (status, None), "{method} {path}");
    let sends = (method, status) == ("GET", 200);
    let wanted = if sends { ending.body() } else { Vec::new() };
    assert!(reply.body == wanted, "{method} {path}: {} bytes", reply.body.len());
    let has_trailers = sends && ending.end == End::Trailers;
    assert_eq!(find(&reply.trailers, "x-sum"), has_trailers.then_some("1"), "{method} {path}");
    let length = path.ends_with("announced").then(|| ending.body().len().to_string());
    assert_eq!(reply.get("content-length"), length.as_deref(), "{method} {path}");
}

#[test]
fn an_answer_in_http2_arrives_whole_in_http1_and_its_line_says_so() {
    let node = start();
    let host = host(&node);
    let mut link = node.proxy(X);
    let asked = each(|ending, method, status, path| {
        link.send(format!("{method} http://api.test:9443{path} HTTP/1.1\r\nHost: api.test:9443\r\n\r\n"));
        let answer = read_answer_to(&mut link, method == "HEAD").expect("an answer");
        let wanted = if (method, status) == ("GET", 200) { ending.body() } else { Vec::new() };
        assert!(answer.status == status && answer.body == wanted, "{method} {path}: {}", answer.head);
    });
    all_done(&node, &host, asked);
}

/// Sends each piece when the one before is on its way.
fn late(link: &mut Link, pieces: &[&str]) -> io::Result<()> {
    for piece in pieces {
        link.write_all(piece.as_bytes())?;
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

#[test]
fn an_answer_in_http1_whose_end_comes_late_arrives_whole_in_http2() {
    const CHUNKED: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
    const PIECES: &[&[&str]] = &[
        &["HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n", "he", "llo"],
        &[CHUNKED, "5\r\nhello\r\n", "0\r\n\r\n"],
        &[CHUNKED, "2\r\nhe\r\n3\r\nllo\r\n0\r\n", "\r\n"],
        &[CHUNKED, "5\r\nhello", "\r\n", "0\r\n\r\n"],
        &["HTTP/1.1 200 OK\r\n\r\n", "hel", "lo"],
        &["HTTP/1.0 200 OK\r\n\r\nhello"],
    ];
    let node = Node::start();
    node.guest(A).serve(move |mut link, _| {
        while let Ok(request) = read_request(&mut link) {
            let at: usize = request.split(['/', ' ']).nth(4).and_then(|word| word.parse().ok()).expect("a number");
            if late(&mut link, PIECES[at]).is_err() || at >= 4 {
                return;
            }
        }
    });
    let mut h2 = super::support::as_x(&node);
    for at in 0..PIECES.len() {
        let stream = u32::try_from(2 * at + 1).expect("small");
        h2.headers(stream, &head("GET", &format!("/v1/orders/{at}")), true);
        let reply = h2.reply(stream);
        assert_eq!((reply.status(), reply.text().as_str(), reply.reset), (200, "hello", None), "{at}");
    }
    let lines = node.audited(PIECES.len(), |line| is(line, &[("kind", "request"), ("direction", "ingress")]));
    assert!(lines.iter().all(|line| line["close"] == "done" && line["bytes_out"] == 5), "{lines:#?}");
}
