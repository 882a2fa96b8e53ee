//! Forwarding of response metadata: status codes, reason phrases, headers, interim responses and trailers.

use std::io::{Read, Write};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};

use nova_testkit::http::h2::{Event, find_field};
use nova_testkit::upstream::tls::serve_h2;
use nova_testkit::{GuestStream, HTTPS_PORT, Node, POD_A, POD_X, Upstream, dial, read_head, read_request};

use super::support::{PLAIN_PORT, start, start_api_host};

/// Serves `responses[n]` for a request whose path ends in `n`, from both the app and an external host, then closes the
/// connection.
fn serve(node: &Node, responses: &'static [&'static str]) -> Upstream {
    let reply = move |mut stream: &mut dyn ReadWrite| {
        let Ok(request) = read_request(&mut stream) else { return };
        let mut words = request.lines().next().unwrap().rsplit(['/', ' ']);
        let index: usize = words.find_map(|word| word.parse().ok()).unwrap();
        let _ = stream.write_all(responses[index].as_bytes());
    };

    node.guest(POD_A).serve(move |mut link, _| reply(&mut link));
    Upstream::start(&node.addr(80, 8080), move |mut tcp| reply(&mut tcp))
}

trait ReadWrite: Read + Write {}
impl<T: Read + Write> ReadWrite for T {}

/// Fetches raw response `index` over HTTP/1.1, through ingress and through egress.
fn fetch_ingress_and_egress(node: &Node, index: usize, extra_headers: &str) -> [String; 2] {
    let mut tcp = dial(&node.ip(99), &node.addr(21, PLAIN_PORT)).unwrap();
    write!(tcp, "GET /v1/orders/{index} HTTP/1.1\r\nHost: a\r\n{extra_headers}\r\n").unwrap();
    let mut link = node.connect_proxy(POD_X);
    link.send(format!("GET http://plain.test:8080/{index} HTTP/1.1\r\nHost: a\r\n{extra_headers}\r\n"));
    let mut received = [Vec::new(), Vec::new()];
    tcp.read_to_end(&mut received[0]).unwrap();
    link.read_to_end(&mut received[1]).unwrap();
    received.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

const CLOSE: &str = "Connection: close\r\n";

#[test]
fn preserves_status_and_reason_phrase() {
    const RESPONSES: &[&str] = &[
        "HTTP/1.1 200 Fine Indeed\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 404 \r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 422 Unprocessable Entity\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 299 Miscellaneous\tPersistent Warning\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 520 Web Server Returned an Unknown Error\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 600 Beyond\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 999 Request Denied\r\nContent-Length: 0\r\n\r\n",
        "HTTP/1.1 783 \r\nContent-Length: 0\r\n\r\n",
    ];

    let node = start();
    let _host = serve(&node, RESPONSES);

    for (index, response) in RESPONSES.iter().enumerate() {
        let status_line = response.lines().next();
        for actual in fetch_ingress_and_egress(&node, index, CLOSE) {
            assert_eq!(actual.lines().next(), status_line, "{actual}");
        }
        let mut h2 = node.connect_h2(&node.svid("x"), HTTPS_PORT);
        let reply = h2.round_trip(1, "GET", &format!("/v1/orders/{index}"));
        assert_eq!(reply.get(":status"), status_line.and_then(|line| line.get(9..12)), "{reply:?}");
    }
}

#[test]
fn does_not_invent_reason_phrase() {
    let node = start();
    let _host =
        start_api_host(&node, &["h2"], |connection, tls| serve_h2(connection, tls, |_, _| vec![(":status", "999")]));
    let mut link = node.connect_proxy(POD_X);
    link.send("GET http://api.test:9443/v1/a HTTP/1.1\r\nHost: a\r\n\r\n");
    let head = read_head(&mut link).unwrap();
    assert!(head.starts_with("HTTP/1.1 999 \r\n"), "{head}");
}

/// Returns the end-to-end headers of a head, stably sorted by name.
fn sorted_headers(head: &str) -> Vec<(String, String)> {
    let lines = head.lines().skip(1).take_while(|line| !line.is_empty());
    let mut fields: Vec<_> = lines
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()))
        .filter(|(name, _)| name != "connection" && name != "keep-alive")
        .collect();

    fields.sort_by(|(a, _), (b, _)| a.cmp(b));
    fields
}

#[test]
fn preserves_response_headers() {
    const RESPONSES: &[&str] = &["HTTP/1.1 200 OK\r\nDate: Thu, 01 Jan 1970 00:00:00 GMT\r\nServer: One/1.0 (two)\r\n\
         Set-Cookie: a=1; Path=/; Expires=Wed, 21 Oct 2065 07:28:00 GMT\r\nset-cookie: b=\"2, 3\"\r\nSet-Cookie: a=4\r\n\
         Vary: Accept\r\nVary: Origin,  X-Odd\r\nETag: W/\"x,y\"\r\nLink: </a>; rel=preload\r\nLink: </b>\r\nX-Empty:\r\n\
         X-Under_Score: 1\r\nWWW-Authenticate: Basic realm=\"a\"\r\nWWW-Authenticate: Bearer\r\nAge: 3\r\nVia: 1.1 far\r\n\
         Content-Encoding: gzip\r\nContent-Type: text/plain; charset=\"utf-8\"\r\nCache-Control: no-cache, no-store\r\n\
         Accept-Ranges: bytes\r\nContent-Range: bytes 0-3/9\r\nStrict-Transport-Security: max-age=1\r\nWarning: 110 - \"Stale\"\r\n\
         Retry-After: 7\r\nLocation: http://other.test/?a=b|c\r\nAllow: GET, HEAD\r\nServer-Timing: a;dur=1\r\n\
         Content-Length: 4\r\nConnection: close\r\n\r\nfine"];

    let node = start();
    let _host = serve(&node, RESPONSES);

    for actual in fetch_ingress_and_egress(&node, 0, CLOSE) {
        assert_eq!(sorted_headers(&actual), sorted_headers(RESPONSES[0]), "{actual}");
        assert!(actual.ends_with("\r\n\r\nfine"), "{actual}");
    }

    let reply = node.connect_h2(&node.svid("x"), HTTPS_PORT).round_trip(1, "GET", "/v1/orders/0");
    let mut actual: Vec<_> = reply.fields.into_iter().filter(|(name, _)| name != ":status").collect();
    actual.sort_by(|(a, _), (b, _)| a.cmp(b));
    assert_eq!(actual, sorted_headers(RESPONSES[0]));
}

#[test]
fn preserves_length_of_bodiless_response() {
    const RESPONSES: &[&str] = &[
        "HTTP/1.1 304 Not Modified\r\nETag: \"a\"\r\nContent-Length: 0\r\nDate: now\r\n\r\n",
        "HTTP/1.1 304 Not Modified\r\nETag: \"a\"\r\nContent-Length: 5\r\nDate: now\r\n\r\n",
        "HTTP/1.1 304 Not Modified\r\nETag: \"a\"\r\nDate: now\r\n\r\n",
        "HTTP/1.1 204 No Content\r\nDate: now\r\n\r\n",
    ];

    let node = start();
    let _host = serve(&node, RESPONSES);

    for (index, response) in RESPONSES.iter().enumerate() {
        for actual in fetch_ingress_and_egress(&node, index, CLOSE) {
            assert_eq!(sorted_headers(&actual), sorted_headers(response), "{actual}");
            assert!(actual.ends_with("\r\n\r\n"), "{actual}");
        }
    }
}

const INTERIM_RESPONSES: &str = "HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\nLink: </b.js>\r\nX-Nova-Forged: 1\r\n\r\n\
                     HTTP/1.1 102 Processing\r\n\r\n";

/// Sends the interim responses, then the final one once `wait` is signalled.
fn serve_interim_responses(mut stream: &mut dyn ReadWrite, wait: &Mutex<Receiver<()>>) {
    while read_request(&mut stream).is_ok() {
        let _ = stream.write_all(INTERIM_RESPONSES.as_bytes());
        let _ = wait.lock().unwrap().recv();
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nfine");
    }
}

fn assert_interim_responses(mut connection: &mut dyn ReadWrite, release: &std::sync::mpsc::Sender<()>) {
    let hint = read_head(&mut connection).unwrap();
    assert!(hint.starts_with("HTTP/1.1 103 Early Hints\r\n") && !hint.to_ascii_lowercase().contains("nova"), "{hint}");

    let links: Vec<_> = sorted_headers(&hint).into_iter().map(|(_, value)| value).collect();
    assert_eq!(links, ["</a.css>; rel=preload", "</b.js>"]);

    let processing = read_head(&mut connection).unwrap();
    assert!(processing.starts_with("HTTP/1.1 102 Processing\r\n"), "{processing}");

    release.send(()).unwrap();
    let head = read_head(&mut connection).unwrap();
    assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");

    let mut body = [0; 4];
    connection.read_exact(&mut body).unwrap();
    assert_eq!(&body, b"fine");
}

#[test]
fn forwards_interim_responses() {
    let node = start();
    let (release, wait) = channel();
    let wait = Arc::new(Mutex::new(wait));
    let app_wait = Arc::clone(&wait);
    node.guest(POD_A).serve(move |mut link: GuestStream, _| serve_interim_responses(&mut link, &app_wait));
    let _host = Upstream::start(&node.addr(80, 8080), move |mut tcp| serve_interim_responses(&mut tcp, &wait));

    let mut tls = node.connect_mtls(Some(&node.svid("x")), HTTPS_PORT).unwrap();
    let mut link = node.connect_proxy(POD_X);
    for _ in 0..3 {
        write!(tls, "GET /v1/orders/1 HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
        assert_interim_responses(&mut tls, &release);
        link.send("GET http://plain.test:8080/1 HTTP/1.1\r\nHost: a\r\n\r\n");
        assert_interim_responses(&mut link, &release);
    }

    // HTTP/1.0 clients must not receive interim responses (RFC 9110, section 15.2).
    link.send("GET http://plain.test:8080/1 HTTP/1.0\r\nHost: a\r\n\r\n");
    release.send(()).unwrap();
    let head = read_head(&mut link).unwrap();
    assert!(head.contains(" 200 OK"), "{head}");

    let mut h2 = node.connect_h2(&node.svid("x"), HTTPS_PORT);
    for stream in [1, 3] {
        h2.request(stream, "GET", "/v1/orders/1");
        for status in ["103", "102"] {
            let event = h2.next_event().unwrap();
            let Event::Headers { fields, end: false, .. } = &event else { unreachable!("{event:?}") };
            assert_eq!(find_field(fields, ":status"), Some(status));
            assert_eq!(fields.iter().filter(|(name, _)| name == "link").count(), if status == "103" { 2 } else { 0 });
        }

        release.send(()).unwrap();
        assert_eq!(h2.read_response(stream).text(), "fine");
    }
}

#[test]
fn forwards_undeclared_trailers() {
    const RESPONSES: &[&str] = &[
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nfine\r\n0\r\nX-Sum: 4\r\nX-Sum: 5\r\nServer-Timing: a\r\n\r\n",
        // Only one of the two trailers is declared.
        "HTTP/1.1 200 OK\r\nTrailer: X-One\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nfine\r\n0\r\nX-One: 1\r\nX-Two: 2\r\n\r\n",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nX-Sum: 0\r\n\r\n",
        // The chunk data looks like a last-chunk marker.
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n7\r\n\r\n0\r\n\r\n\r\n0\r\nX-Sum: 7\r\n\r\n",
    ];

    let expected: [&[(&str, &str)]; 4] = [
        &[("server-timing", "a"), ("x-sum", "4"), ("x-sum", "5")],
        &[("x-one", "1"), ("x-two", "2")],
        &[("x-sum", "0")],
        &[("x-sum", "7")],
    ];

    let node = start();
    let _host = serve(&node, RESPONSES);

    for (index, expected) in expected.into_iter().enumerate() {
        for actual in fetch_ingress_and_egress(&node, index, "TE: trailers\r\nConnection: TE, close\r\n") {
            let (_, trailers) = actual.rsplit_once("\r\n0\r\n").unwrap();
            let actual: Vec<_> = sorted_headers(&format!("\r\n{trailers}"));
            let actual: Vec<_> = actual.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
            assert_eq!(actual, expected, "{index}");
        }

        for actual in fetch_ingress_and_egress(&node, index, CLOSE) {
            assert!(actual.ends_with("\r\n0\r\n\r\n"), "trailers require `TE: trailers`: {actual}");
        }

        let mut trailers =
            node.connect_h2(&node.svid("x"), HTTPS_PORT).round_trip(1, "GET", &format!("/v1/orders/{index}")).trailers;
        trailers.sort();
        let actual: Vec<_> = trailers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        assert_eq!(actual, expected, "{index}");
    }
}
