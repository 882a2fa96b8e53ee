//! Fixture for the HTTP/1 tests: an authorized client and an app that records every byte it receives.

use std::io::{ErrorKind, Read, Write};

use nova_identity::IssuedCertificate;
pub(crate) use nova_testkit::smuggling::SMUGGLED;
use nova_testkit::{
    AppLog, GuestStream, HTTPS_PORT, HttpResponse, Node, NodeOptions, POD_A, TlsClient, read_request,
    read_response_with,
};

pub(crate) const HOST: &str = "Host: service-a.t.nova\r\n";
pub(crate) const ORDER_REQUEST: &str = "GET /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n\r\n";
/// The start of a POST head, without framing headers.
pub(crate) const POST_HEAD: &str = "POST /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\n";
pub(crate) const CHUNKED_HEAD: &str =
    "POST /v1/orders/42 HTTP/1.1\r\nHost: service-a.t.nova\r\nTransfer-Encoding: chunked\r\n\r\n";

/// Marks a recorded request that the app received only in part.
const PARTIAL_PREFIX: &str = "PART OF ";

/// Builds a GET request for `target` with additional header lines.
pub(crate) fn get(target: &str, headers: &str) -> String {
    format!("GET {target} HTTP/1.1\r\n{HOST}{headers}\r\n")
}

/// Builds [`ORDER_REQUEST`] with additional header lines.
pub(crate) fn get_order(headers: &str) -> String {
    get("/v1/orders/42", headers)
}

pub(crate) fn post(headers: &str, body: &str) -> String {
    format!("{POST_HEAD}{headers}\r\n{body}")
}

pub(crate) struct Fixture {
    pub(crate) node: Node,
    pub(crate) x: IssuedCertificate,
}

impl Fixture {
    pub(crate) fn start() -> Self {
        Self::with(NodeOptions::default())
    }

    pub(crate) fn with(options: NodeOptions) -> Self {
        let node = Node::start_with(options);
        node.guest(POD_A).serve(serve_and_record);
        let x = node.svid("x");
        Self { node, x }
    }

    pub(crate) fn connect(&self) -> TlsClient {
        self.node.connect_mtls(Some(&self.x), HTTPS_PORT).unwrap()
    }

    /// Sends `bytes` on a new connection.
    pub(crate) fn send(&self, bytes: impl AsRef<[u8]>) -> TlsClient {
        let mut client = self.connect();
        client.send(bytes);
        client
    }

    pub(crate) fn app(&self) -> &AppLog {
        &self.node.guest(POD_A).app
    }

    #[track_caller]
    pub(crate) fn assert_malformed(&self, cases: &[impl AsRef<[u8]>]) {
        self.assert_rejects_and_closes(400, cases);
    }

    /// Asserts that each case gets `status`, closes the connection and never reaches the app.
    #[track_caller]
    pub(crate) fn assert_rejects_and_closes(&self, status: u16, cases: &[impl AsRef<[u8]>]) {
        for case in cases {
            let context = String::from_utf8_lossy(case.as_ref());
            let mut tls = self.send(case);
            let response = tls.read_response().unwrap_or_else(|error| panic!("{context:?}: {error}"));
            assert_eq!(response.status, status, "{context:?}: {response:?}");
            assert_eq!(read_until_closed(&mut tls), "", "{context:?}: unexpected bytes after the rejection");
        }

        self.assert_app_received(&[]);
        self.assert_still_serves();
    }

    /// Asserts that each case gets `status` and never reaches the app, and that the connection stays usable.
    #[track_caller]
    pub(crate) fn assert_denies(&self, status: u16, cases: &[impl AsRef<[u8]>]) {
        for case in cases {
            let context = String::from_utf8_lossy(case.as_ref());
            let mut tls = self.connect();
            let response = tls.round_trip(case);
            assert_eq!(response.status, status, "{context:?}: {response:?}");
            self.assert_app_received(&[]);
            assert_eq!(tls.round_trip(ORDER_REQUEST).status, 200, "after {context:?}");
            self.assert_app_received(&[ExpectedRequest::order()]);
        }
    }

    /// Asserts that each invalid chunked body gets a 400, and that the app never receives a complete request.
    #[track_caller]
    pub(crate) fn assert_rejects_chunks(&self, bodies: &[&str]) {
        for body in bodies {
            let mut tls = self.send(format!("{CHUNKED_HEAD}{body}"));
            let response = tls.read_response().unwrap_or_else(|error| panic!("{body:?}: {error}"));
            assert_eq!(response.status, 400, "{body:?}: {response:?}");

            drop(tls);
            self.wait_until_idle();
            let requests = self.app().requests();
            let is_partial = |request: &String| request.starts_with(PARTIAL_PREFIX) && !request.contains("SMUGGLED");
            assert!(requests.iter().all(is_partial), "{body:?}: the app received {requests:?}");
        }

        self.node.guest(POD_A).wait_idle();
        self.app().take_requests();
        self.assert_still_serves();
    }

    /// Asserts that `request` gets a 200 and reaches the app as `expected`.
    #[track_caller]
    pub(crate) fn assert_forwards(&self, request: impl AsRef<[u8]>, expected: ExpectedRequest) {
        self.assert_serves(request, &[200], &[expected]);
    }

    /// Like [`Self::assert_forwards`], and asserts that a request pipelined after it is served too.
    #[track_caller]
    pub(crate) fn assert_forwards_pipelined(&self, request: &str, expected: ExpectedRequest) {
        self.assert_serves(format!("{request}{ORDER_REQUEST}"), &[200, 200], &[expected, ExpectedRequest::order()]);
    }

    /// Sends `bytes` in one write, then asserts the response statuses in order and the exact requests that the app
    /// received.
    #[track_caller]
    pub(crate) fn assert_serves(&self, bytes: impl AsRef<[u8]>, statuses: &[u16], expected: &[ExpectedRequest]) {
        let mut tls = self.send(&bytes);
        let context = String::from_utf8_lossy(bytes.as_ref());
        for (index, status) in statuses.iter().enumerate() {
            let response = tls.read_response().unwrap_or_else(|error| panic!("{context:?}, response {index}: {error}"));
            assert_eq!(response.status, *status, "{context:?}, response {index}: {response:?}");
        }

        drop(tls);
        self.assert_app_received(expected);
    }

    /// Asserts that a new client sharing the connection pool gets its own response rather than leftover bytes.
    #[track_caller]
    pub(crate) fn assert_still_serves(&self) {
        let response = self.connect().round_trip(ORDER_REQUEST);
        assert_eq!((response.status, response.text().as_str()), (200, "GET /v1/orders/42 HTTP/1.1"));
        self.assert_app_received(&[ExpectedRequest::order()]);
    }

    /// Asserts that the app received exactly `expected` since the last check, and clears its log.
    ///
    /// No request may be in flight.
    #[track_caller]
    pub(crate) fn assert_app_received(&self, expected: &[ExpectedRequest]) {
        let requests = self.app().take_requests();
        let actual: Vec<_> = requests.iter().map(|raw| ExpectedRequest::parse(raw)).collect();
        let expected: Vec<_> =
            expected.iter().map(|expected| expected.clone().with_proxy_headers(&self.xfcc(), &self.node)).collect();
        assert_eq!(actual, expected, "the app received: {requests:#?}");
    }

    pub(crate) fn wait_until_idle(&self) {
        self.node.wait_idle(&["service-a"]);
    }

    /// Returns the `X-Forwarded-Client-Cert` value that the app should receive.
    pub(crate) fn xfcc(&self) -> String {
        let hash = hex::encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &self.x.chain[0]));
        format!("By=spiffe://dev.invalid/t/t/w/service-a;Hash={hash};URI=spiffe://dev.invalid/t/t/w/x")
    }
}

/// A request as the app should receive it. Header order is ignored, and trailers are part of `body`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ExpectedRequest {
    line: String,
    headers: Vec<String>,
    body: String,
}

impl ExpectedRequest {
    /// Creates an expectation from a method and target. Headers added by the supervisor are implied.
    pub(crate) fn line(line: &str) -> Self {
        let headers = vec!["host: service-a.t.nova".to_owned()];
        Self { line: format!("{line} HTTP/1.1"), headers, body: String::new() }
    }

    pub(crate) fn order() -> Self {
        Self::line("GET /v1/orders/42")
    }

    /// Expects a POST whose body is `hello`, with `Content-Length`.
    pub(crate) fn sized_post() -> Self {
        Self::line("POST /v1/orders/42").header("content-length: 5").body("hello")
    }

    /// Expects a chunked POST. `body` has the form `data|trailers`.
    pub(crate) fn chunked_post(body: &str) -> Self {
        Self::line("POST /v1/orders/42").header("transfer-encoding: chunked").body(body)
    }

    pub(crate) fn header(mut self, header: &str) -> Self {
        self.headers.push(header.to_owned());
        self
    }

    pub(crate) fn host(mut self, host: &str) -> Self {
        self.headers[0] = format!("host: {host}");
        self
    }

    pub(crate) fn body(mut self, body: &str) -> Self {
        self.body = body.to_owned();
        self
    }

    fn with_proxy_headers(mut self, xfcc: &str, node: &Node) -> Self {
        self.headers.push(format!("x-forwarded-client-cert: {xfcc}"));
        self.headers.push(format!("x-forwarded-for: {}", node.ip(99)));
        self.headers.push("x-forwarded-proto: http".to_owned());
        self.headers.sort();
        self
    }

    fn parse(raw: &str) -> Self {
        let (head, body) = raw.split_once("\r\n\r\n").unwrap_or((raw, ""));
        let mut lines = head.split("\r\n").map(str::to_owned);
        let line = lines.next().unwrap_or_default();
        let mut headers: Vec<_> = lines.collect();
        headers.sort();
        let is_chunked = headers.iter().any(|header| header == "transfer-encoding: chunked");
        Self { line, headers, body: if is_chunked { decode_chunked(body) } else { body.to_owned() } }
    }
}

/// Decodes a chunked body into `data|trailers`, ignoring chunk boundaries.
fn decode_chunked(chunks: &str) -> String {
    let mut data = String::new();
    let mut remaining = chunks;
    while let Some((size, after)) = remaining.split_once("\r\n") {
        let size = usize::from_str_radix(size, 16).unwrap_or_else(|_| panic!("invalid chunked body: {chunks:?}"));
        if size == 0 {
            return format!("{data}|{}", after.trim_end_matches("\r\n"));
        }
        data.push_str(&after[..size]);
        remaining = after[size..].strip_prefix("\r\n").unwrap_or_else(|| panic!("invalid chunked body: {chunks:?}"));
    }

    panic!("unterminated chunked body: {chunks:?}")
}

/// Responds to each request with its request line and records the raw bytes, including those of partial requests.
fn serve_and_record(mut link: GuestStream, app: &AppLog) {
    loop {
        let mut tee = Tee { inner: &mut link, captured: Vec::new() };
        let is_complete = read_request(&mut tee).is_ok();
        let captured = String::from_utf8_lossy(&tee.captured).into_owned();
        if !is_complete {
            if !captured.is_empty() {
                app.record(&format!("{PARTIAL_PREFIX}{captured}"));
            }
            return;
        }

        let line = captured.lines().next().unwrap_or_default();
        let body = if line.starts_with("HEAD ") { "" } else { line };
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", line.len());
        app.record(&captured);

        if link.write_all(response.as_bytes()).is_err() {
            return;
        }
    }
}

struct Tee<'a> {
    inner: &'a mut GuestStream,
    captured: Vec<u8>,
}

impl Read for Tee<'_> {
    fn read(&mut self, buf: &mut [u8]) -> std::io::Result<usize> {
        let read = self.inner.read(buf)?;
        self.captured.extend_from_slice(&buf[..read]);
        Ok(read)
    }
}

/// Reads until the connection closes, cleanly or not.
pub(crate) fn read_until_closed(reader: &mut impl Read) -> String {
    let mut received = Vec::new();
    let result = reader.read_to_end(&mut received).map_err(|error| error.kind());
    let received = String::from_utf8_lossy(&received).into_owned();
    let timed_out = matches!(result, Err(ErrorKind::WouldBlock | ErrorKind::TimedOut));
    assert!(!timed_out, "the connection stayed open after {received:?}");
    received
}

/// Reads the response to a HEAD request.
pub(crate) fn read_head_response(reader: &mut impl Read) -> HttpResponse {
    read_response_with(reader, true).unwrap()
}
