//! HTTP/1.1 servers that do not read a request body, and parse it as the next request.

use std::io::{Read, Write};
use std::sync::Arc;
use std::time::Duration;

use nova_testkit::http::h2::{H2Conn, request_headers};
use nova_testkit::{Node, NodeOptions, POD_A, POD_X, Shared, Upstream, header, read_head, read_request, read_response};

use super::support::{PLAIN_PORT, options, start};

const HIDDEN: &str = "GET /admin HTTP/1.1\r\nHost: a\r\nX-Forwarded-Client-Cert: URI=spiffe://t/admin\r\n\r\n";
const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
const TARGETS: [&str; 3] = ["/v1/orders/1", "http://service-a:8443/v1/orders/1", "http://plain.test:8080/"];
/// Longer than a head waits for its body.
const LATE: Duration = Duration::from_millis(600);

trait Io: Read + Write {}

impl<T: Read + Write> Io for T {}

/// The way in which a client sends its body.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Timing {
    WithHead,
    Late,
    AfterContinue,
    /// Its first two bytes come with the head.
    Split,
}

/// Puts `serve` behind all of [`TARGETS`].
fn start_servers(node: &Node, serve: impl Fn(&mut dyn Io) + Send + Sync + 'static) -> Upstream {
    let serve = Arc::new(serve);
    let app = Arc::clone(&serve);
    node.guest(POD_A).serve(move |mut link, _| app(&mut link));
    Upstream::start(&node.addr(80, 8080), move |mut tcp| serve(&mut tcp))
}

fn connect(node: &Node, target: &str) -> Box<dyn Io> {
    if target.starts_with('/') {
        Box::new(node.connect_tcp(PLAIN_PORT).unwrap())
    } else {
        Box::new(node.connect_proxy(POD_X))
    }
}

/// Posts `body`, and returns the status if there is one.
fn post(mut client: &mut dyn Io, target: &str, body: &[u8], timing: Timing) -> Option<u16> {
    let expect = if timing == Timing::AfterContinue { "Expect: 100-continue\r\n" } else { "" };
    let head = format!("POST {target} HTTP/1.1\r\nHost: a\r\n{expect}Content-Length: {}\r\n\r\n", body.len());

    let (first, rest) = body.split_at(match timing {
        Timing::WithHead => body.len(),
        Timing::Split => 2,
        Timing::Late | Timing::AfterContinue => 0,
    });
    client.write_all(&[head.as_bytes(), first].concat()).ok()?;

    match timing {
        Timing::WithHead => {}
        Timing::AfterContinue => assert!(read_head(&mut client).unwrap().starts_with("HTTP/1.1 100")),
        Timing::Late | Timing::Split => std::thread::sleep(LATE),
    }

    client.write_all(rest).ok()?;
    Some(read_response(&mut client).ok()?.status)
}

/// Serves requests as Python's `http.server` does with a handler that ignores the body, and logs their heads.
fn ignore_bodies(mut stream: &mut dyn Io, heads: &Shared<Vec<String>>) {
    while let Ok(head) = read_head(&mut stream) {
        heads.lock().unwrap().push(head.clone());
        if header(&head, "expect").is_some() {
            let _ = stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n");
        }

        if stream.write_all(OK).is_err() || header(&head, "connection").is_some() {
            return;
        }
    }
}

/// Reads each request, logs it and responds.
fn read_bodies(mut stream: &mut dyn Io, requests: &Shared<Vec<(String, Vec<u8>)>>) {
    while let Ok(head) = read_head(&mut stream) {
        if header(&head, "expect").is_some() {
            let _ = stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n");
        }

        let mut body = vec![0; header(&head, "content-length").unwrap().parse().unwrap()];
        if stream.read_exact(&mut body).is_err() {
            return;
        }

        requests.lock().unwrap().push((head, body));
        let _ = stream.write_all(OK);
    }
}

#[track_caller]
fn assert_never_runs(timing: Timing) {
    let node = start();
    let heads = Shared::<Vec<String>>::default();
    let log = Arc::clone(&heads);
    let _host = start_servers(&node, move |stream| ignore_bodies(stream, &log));

    for target in TARGETS {
        for body in [HIDDEN.to_owned(), format!("\r\n{}", HIDDEN.replace("GET", "PURGE"))] {
            post(connect(&node, target).as_mut(), target, body.as_bytes(), timing);
        }
    }

    node.expect_records(8, &[("kind", "request")]);
    std::thread::sleep(LATE);

    let heads = heads.lock().unwrap();
    assert!(heads.len() >= 6 && heads.iter().all(|head| head.starts_with("POST ")), "{heads:#?}");
}

#[test]
fn prompt_body_never_runs() {
    assert_never_runs(Timing::WithHead);
}

#[test]
fn late_body_never_runs() {
    assert_never_runs(Timing::Late);
    assert_never_runs(Timing::Split);
}

#[test]
fn expected_body_never_runs() {
    assert_never_runs(Timing::AfterContinue);
}

#[test]
fn http2_body_never_runs() {
    let node = start();
    let heads = Shared::<Vec<String>>::default();
    let log = Arc::clone(&heads);
    let _host = start_servers(&node, move |stream| ignore_bodies(stream, &log));

    let length = HIDDEN.len().to_string();
    let head = [request_headers("POST", TARGETS[0]), vec![("content-length", &length)]].concat();

    let mut h2 = H2Conn::client(node.connect_tcp(PLAIN_PORT).unwrap());
    for (stream, delay) in [(1, Duration::ZERO), (3, LATE)] {
        h2.headers(stream, &head, false);
        std::thread::sleep(delay);
        h2.data(stream, HIDDEN.as_bytes(), true);
        assert_eq!(h2.read_response(stream).status(), 200);
    }

    node.expect_records(2, &[("kind", "request")]);
    std::thread::sleep(LATE);
    assert!(heads.lock().unwrap().iter().all(|head| head.starts_with("POST ")), "{heads:#?}");
}

#[test]
fn request_in_body_reaches_reader() {
    let node = start();
    let requests = Shared::<Vec<(String, Vec<u8>)>>::default();
    let log = Arc::clone(&requests);
    let _host = start_servers(&node, move |stream| read_bodies(stream, &log));

    for target in TARGETS {
        let mut client = connect(&node, target);
        for timing in [Timing::WithHead, Timing::Late, Timing::AfterContinue, Timing::Split] {
            assert_eq!(post(client.as_mut(), target, HIDDEN.as_bytes(), timing), Some(200), "{target} {timing:?}");

            let received = std::mem::take(&mut *requests.lock().unwrap());
            let [(head, body)] = received.as_slice() else { panic!("{target} {timing:?}: {received:?}") };
            assert_eq!((header(head, "connection").as_deref(), body.as_slice()), (Some("close"), HIDDEN.as_bytes()));
        }
    }
}

#[test]
fn ordinary_bodies_keep_connection() {
    let node = start();
    let requests = Shared::<Vec<(String, Vec<u8>)>>::default();
    let log = Arc::clone(&requests);
    let _host = start_servers(&node, move |stream| read_bodies(stream, &log));

    let large = format!("[{}0]", r#"{"request":"GET / HTTP/1.1"},"#.repeat(20_000));
    let multipart = format!("--x\r\nContent-Type: message/http\r\n\r\n{HIDDEN}\r\n--x--\r\n");
    let bodies = ["{\n  \"a\": 1\n}", &large, "a=1&b=2", &multipart, "\n\x05hello\x10\x01", "some text"];

    for target in TARGETS {
        let mut client = connect(&node, target);
        let cases = bodies.map(|body| (body, Timing::WithHead));
        for (body, timing) in cases.into_iter().chain([(&*large, Timing::Late), (&large, Timing::AfterContinue)]) {
            assert_eq!(post(client.as_mut(), target, body.as_bytes(), timing), Some(200), "{target} {timing:?}");

            let (head, received) = requests.lock().unwrap().pop().unwrap();
            assert!(header(&head, "connection").is_none() && received == body.as_bytes(), "{timing:?}: {head}");
        }
    }
}

#[test]
fn rejected_body_reaches_no_other_client() {
    let node = Node::start_with(NodeOptions { workers: 1, ..options() });
    let _host = start_servers(&node, |mut stream| {
        while let Ok(head) = read_head(&mut stream) {
            // The pause lets the body leave before the response arrives.
            std::thread::sleep(Duration::from_millis(100));
            let status = if head.starts_with("POST ") { 401 } else { 501 };
            let _ = write!(stream, "HTTP/1.1 {status} No\r\nContent-Length: 0\r\n\r\n");
        }
    });

    for target in TARGETS {
        let mut clients = [(); 2].map(|()| connect(&node, target));
        for client in &mut clients {
            assert_eq!(post(client.as_mut(), target, b"password=secret", Timing::WithHead), Some(401), "{target}");
        }
    }
}

#[test]
fn login_does_not_exempt_body() {
    let node = Node::start_with(NodeOptions::default());
    node.guest(POD_A).serve(|mut link, app| {
        while let Ok(request) = read_request(&mut link) {
            app.record(&request);
            link.send(OK);
        }
    });

    let fields = format!("Host: a\r\nAuthorization: NTLM TlRMTVNTUAAB\r\nContent-Length: {}", HIDDEN.len());
    let response = node.connect_https().round_trip(format!("POST /v1/orders/1 HTTP/1.1\r\n{fields}\r\n\r\n{HIDDEN}"));
    assert_eq!(response.status, 200);
    assert_eq!(header(&node.app_requests()[0], "connection").as_deref(), Some("close"));
}
