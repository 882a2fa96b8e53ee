//! Unusual HTTP/2 upstreams: truncated responses, unsolicited upgrades, stalled flow control and early responses.

use std::collections::BTreeMap;
use std::io::Read;

use nova_testkit::http::h2::{
    DATA, END_STREAM, Event, Frame, GOAWAY, H2Conn, HEADERS, NO_ERROR, WINDOW_UPDATE, encode_frame, find_field,
};
use nova_testkit::upstream::tls::{TlsServer, TlsUpstream};
use nova_testkit::{GuestStream, Node, NodeOptions, POD_X, read_head, wait_for_cleanup};
use serde_json::json;

/// Starts an HTTP/2 server for `api.test` that calls `handler` with the stream ID and path of each request.
fn start_upstream(
    node: &Node,
    handler: impl Fn(&mut H2Conn<TlsServer>, u32, &str) + Send + Sync + 'static,
) -> TlsUpstream {
    let config = node.web_tls_config("api.test", &["h2"]);
    TlsUpstream::start_h2(&node.addr(80, 9443), config, move |_, h2, stream, fields| {
        handler(h2, stream, find_field(fields, ":path").unwrap());
    })
}

fn request(method: &str, path: &str, body_len: usize) -> String {
    let length = if body_len > 0 { format!("Content-Length: {body_len}\r\n") } else { String::new() };
    let body = "b".repeat(body_len);
    format!("{method} http://api.test:9443/v1/{path} HTTP/1.1\r\nHost: api.test:9443\r\n{length}\r\n{body}")
}

/// Reads until the last chunk, EOF or an error.
fn read_chunked(link: &mut GuestStream) -> String {
    let mut received = Vec::new();
    let mut buf = [0; 4096];
    while let Ok(read @ 1..) = link.read(&mut buf) {
        received.extend_from_slice(&buf[..read]);
        if received.ends_with(b"0\r\n\r\n") {
            break;
        }
    }

    String::from_utf8(received).unwrap()
}

#[test]
fn truncated_response_never_looks_complete() {
    let node = Node::start();
    let _host = start_upstream(&node, |h2, stream, path| {
        h2.headers(stream, &[(":status", "200")], false);
        if path.ends_with("at-once") {
            return h2.reset(stream, NO_ERROR);
        }

        h2.data(stream, b"half", path.ends_with("whole"));
        if path.ends_with("goaway") {
            // A last stream ID of 0 means that this request was not processed.
            let _ = h2.try_send_raw(&encode_frame(GOAWAY, 0, 0, &[0; 8]));
        } else {
            h2.reset(stream, NO_ERROR);
        }
    });

    for path in ["reset", "goaway", "at-once"] {
        let mut link = node.connect_proxy(POD_X);
        link.send(request("GET", path, 0));
        let text = read_chunked(&mut link);
        assert!(text.starts_with("HTTP/1.1 ") && !text.ends_with("0\r\n\r\n"), "{path}: {text}");
        node.wait_for_record(|record| record["path"] == format!("/v1/{path}") && record["close"] == "upstream_closed");
    }

    let mut link = node.connect_proxy(POD_X);
    link.send(request("GET", "whole", 0));
    let text = read_chunked(&mut link);
    assert!(text.contains("half") && text.ends_with("0\r\n\r\n"), "{text}");
}

#[test]
fn rejects_unsolicited_101() {
    let node = Node::start();
    let _host = start_upstream(&node, |h2, stream, _| {
        h2.headers(stream, &[(":status", "101")], false);
        h2.headers(stream, &[(":status", "200")], true);
    });

    let mut link = node.connect_proxy(POD_X);
    assert_eq!(link.round_trip(request("GET", "a", 0)).status, 502);
    node.expect_record(&[("reason", "upstream_malformed"), ("detail", "unsolicited_upgrade")]);
}

/// Sends as much as flow control allows: an endless download with an initial 256 KiB window, or four bytes for a
/// request with a body.
fn serve_downloads(mut h2: H2Conn<TlsServer>) {
    const CHUNK: [u8; 16_384] = [b'x'; 16_384];
    let mut connection_window = 65_535;

    let mut stream_windows = BTreeMap::new();
    let mut uploads = Vec::new();
    while let Ok(Frame { kind, flags, stream, payload }) = h2.read_frame() {
        match kind {
            HEADERS => {
                h2.headers(stream, &[(":status", "200")], false);
                if flags & END_STREAM == 0 {
                    uploads.push(stream);
                } else {
                    stream_windows.insert(stream, 256 * 1024);
                }
            }
            WINDOW_UPDATE => {
                let increment = i64::from(u32::from_be_bytes(payload[..4].try_into().unwrap()));
                *if stream == 0 { &mut connection_window } else { stream_windows.entry(stream).or_default() } +=
                    increment;
            }
            _ => {}
        }

        while connection_window >= 4
            && let Some(stream) = uploads.pop()
        {
            let _ = h2.try_send_raw(&encode_frame(DATA, END_STREAM, stream, b"fine"));
            connection_window -= 4;
        }

        for (stream, window) in &mut stream_windows {
            while *window >= 16_384 && connection_window >= 16_384 {
                let _ = h2.try_send_raw(&encode_frame(DATA, 0, *stream, &CHUNK));
                *window -= 16_384;
                connection_window -= 16_384;
            }
        }
    }
}

#[test]
fn unread_downloads_do_not_block_streams() {
    let node = Node::start();
    let tls_config = node.web_tls_config("api.test", &["h2"]);
    let _host = TlsUpstream::start(&node.addr(80, 9443), tls_config, |_, tls| {
        if let Ok(h2) = H2Conn::server(tls) {
            serve_downloads(h2);
        }
    });

    let unread: Vec<GuestStream> = (0..24)
        .map(|_| {
            let mut link = node.connect_proxy(POD_X);
            link.send(request("GET", "large", 0));
            assert!(read_head(&mut link).unwrap().starts_with("HTTP/1.1 200"));
            link
        })
        .collect();

    for _ in 0..4 {
        let mut link = node.connect_proxy(POD_X);
        assert_eq!(link.round_trip(request("POST", "small", 1)).text(), "fine");
    }

    drop(unread);
}

#[test]
#[ignore = "needs root (to read the supervisor's /proc/PID/fd)"]
fn abandoned_upload_leaks_no_connection() {
    let node = Node::start_with(NodeOptions::default().with_limits("x", json!({"response_timeout_ms": 2000})));
    let _host = start_upstream(&node, |h2, stream, _| {
        h2.headers(stream, &[(":status", "200")], false);
        h2.data(stream, b"fine", true);
        // Consume frames but never send WINDOW_UPDATE.
        while h2.read_frame().is_ok() {}
    });

    let before = node.fd_count();
    let mut link = node.connect_proxy(POD_X);

    // The app disconnects in the middle of the upload. That is hidden behind the data which the server does not take.
    assert_eq!(link.round_trip(request("POST", "upload", 200_000).replace(": 200000", ": 5000000")).status, 200);
    drop(link);

    node.expect_record(&[("kind", "request"), ("close", "upload_cut")]);
    wait_for_cleanup(&node, before);
}

#[test]
fn audits_bytes_sent_before_disconnect() {
    let node = Node::start();
    let (tx, rx) = std::sync::mpsc::channel();
    let _host = start_upstream(&node, move |h2, _, _| {
        let mut received = 0;
        while let Ok(event) = h2.next_event() {
            let Event::Data { bytes, end, .. } = event else { return };
            received += bytes.len();
            if end {
                tx.send(received).unwrap();
                return;
            }
        }
    });

    let mut link = node.connect_proxy(POD_X);
    link.send(request("POST", "quiet", 40_000));
    assert_eq!(rx.recv().unwrap(), 40_000);

    drop(link);
    let record = node.wait_for_record(|record| record["path"] == "/v1/quiet");
    assert_eq!((&record["bytes_in"], &record["verdict"]), (&40_000.into(), &"allow".into()), "{record}");
}
