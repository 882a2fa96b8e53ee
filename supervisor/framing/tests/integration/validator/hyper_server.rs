//! Tests the validator underneath a hyper HTTP/1 server, including the responses that clients receive.

use std::convert::Infallible;
use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt as _;
use http::{Method, Response};
use http_body_util::Full;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use nova_framing::io::ValidatedIo;
use nova_framing::{MessageLimits, RejectReason, ValidatorHandle};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
use tokio::time::timeout;

use super::server::{TEST_TIMEOUT, TestServer, get};

#[tokio::test]
async fn withholds_partial_head() {
    let (mut client, stream) = duplex(1024);
    let mut io = ValidatedIo::server(stream, MessageLimits::default());

    let mut buffer = [0; 1024];
    let head = get("/a");
    for byte in &head.as_bytes()[..head.len() - 1] {
        client.write_all(&[*byte]).await.unwrap();
        assert!(io.read(&mut buffer).now_or_never().is_none());
    }

    client.write_all(b"\n").await.unwrap();
    let read = io.read(&mut buffer).await.unwrap();
    assert_eq!(&buffer[..read], head.as_bytes());
}

#[tokio::test]
async fn supports_single_byte_reads() {
    let (mut client, stream) = duplex(1024);
    let mut io = ValidatedIo::server(stream, MessageLimits::default());
    let input = format!("{}POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nhello", get("/a"));
    client.write_all(input.as_bytes()).await.unwrap();

    let mut received = Vec::new();
    while received.len() < input.len() {
        received.push(io.read_u8().await.unwrap());
    }

    assert_eq!(received, input.as_bytes());
}

#[tokio::test]
async fn stops_pipeline_at_malformed_request() {
    let mut server = TestServer::start(MessageLimits::default());
    server.send(format!("{}GET /bad HTTP/1.1\nHost: a\n\n{}", get("/slow"), get("/third"))).await;

    // The validator reads the malformed request while the first response is still pending.
    while server.handle.rejection().is_none() {
        tokio::task::yield_now().await;
    }

    server.release_slow.notify_one();
    let text = server.read_to_end().await;
    assert_eq!(text.matches("HTTP/1.1 200 OK\r\n").count(), 1, "{text}");
    assert_eq!(text.matches("HTTP/1.1 400 Bad Request\r\n").count(), 1, "{text}");
    assert!(text.find(" 200 ") < text.find(" 400 "), "{text}");
    assert_eq!(server.paths(), ["/slow"]);
    assert_eq!(server.handle.rejection(), Some(RejectReason::BareLf));
    assert!(!server.handle.is_reusable());
}

#[tokio::test]
async fn rejects_first_request_with_400_or_431() {
    for (input, status, reason) in [
        ("GET / HTTP/1.1\r\n\r\n".to_owned(), " 400 ", RejectReason::MissingHost),
        (format!("GET / HTTP/1.1\r\nHost: a\r\nX: {}", "y".repeat(66_000)), " 431 ", RejectReason::HeadTooLarge),
    ] {
        let mut server = TestServer::with_buffer(MessageLimits::default(), 128 * 1024);
        server.send(input).await;
        let text = server.read_to_end().await;
        assert!(text.contains(status) && text.contains("connection: close\r\n"), "{text}");
        assert!(text.contains("application/problem+json"), "{text}");
        assert_eq!((server.paths().len(), server.handle.rejection()), (0, Some(reason)));

        drop(server.client);
        timeout(TEST_TIMEOUT, server.task).await.unwrap().unwrap().unwrap();
    }
}

#[tokio::test]
async fn returns_408_on_head_timeout() {
    let mut server =
        TestServer::start(MessageLimits { head_timeout: Duration::from_millis(50), ..MessageLimits::default() });
    server.send(get("/first")).await;
    server.read_until("fine").await;
    server.send("GET /second HTTP/1.1\r\nHo").await;
    let text = server.read_to_end().await;
    assert!(text.starts_with("HTTP/1.1 408 Request Timeout\r\n"), "{text}");
    assert_eq!(server.paths(), ["/first"]);
    assert_eq!(server.handle.rejection(), Some(RejectReason::HeadTimeout));
}

#[tokio::test]
async fn head_timeout_ignores_idle_connection() {
    let mut server =
        TestServer::start(MessageLimits { head_timeout: Duration::from_millis(5), ..MessageLimits::default() });
    for idle in ["", "\r\n"] {
        server.send(idle).await;
        assert!(timeout(Duration::from_millis(50), server.client.read_u8()).await.is_err());
        server.send(get("/a")).await;
        server.read_until("fine").await;
    }

    assert_eq!(server.handle.rejection(), None);
}

#[tokio::test]
async fn surfaces_body_rejection_to_service() {
    let mut server = TestServer::start(MessageLimits::default());
    let head = "POST /up HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
    server.send(format!("{head}5\r\nhello\r\n5;x\r\nhello\r\n0\r\n\r\n{}", get("/next"))).await;
    let text = server.read_to_end().await;
    assert!(text.starts_with("HTTP/1.1 400 Bad Request\r\n") && !text.contains(" 200 "), "{text}");
    assert_eq!(*server.requests.lock().unwrap(), [(Method::POST, "/up".to_owned(), None)]);
    assert_eq!(server.handle.rejection(), Some(RejectReason::BadChunk));
}

#[tokio::test]
async fn discards_payload_of_denied_connect() {
    let mut server = TestServer::start(MessageLimits::default());
    server.send(format!("CONNECT denied.test:443 HTTP/1.1\r\n\r\n{}", get("/smuggled"))).await;
    let text = server.read_to_end().await;
    assert!(text.starts_with("HTTP/1.1 403 Forbidden\r\n") && text.matches("HTTP/1.1").count() == 1, "{text}");
    assert_eq!(server.paths(), ["denied.test:443"]);
    assert_eq!(server.handle.rejection(), None);
}

#[tokio::test]
async fn tunnels_early_connect_payload() {
    let mut server = TestServer::start(MessageLimits::default());
    server.send("CONNECT a.test:443 HTTP/1.1\r\n\r\nGET \0\n\n").await;
    let text = server.read_until("GET \0\n\n").await;
    assert!(text.starts_with("HTTP/1.1 200 OK\r\n") && text.ends_with("\r\n\r\nGET \0\n\n"), "{text:?}");

    server.send("\n\r\0 more").await;
    server.read_until("\n\r\0 more").await;
    server.client.shutdown().await.unwrap();
    assert_eq!(server.read_to_end().await, "");
    assert_eq!((server.paths().len(), server.handle.rejection()), (1, None));
}

#[tokio::test]
async fn tunnels_websocket_after_101() {
    let mut server = TestServer::start(MessageLimits::default());
    server.send("GET /ws HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n\x01early").await;
    let text = server.read_until("\x01early").await;
    assert!(text.starts_with("HTTP/1.1 101 Switching Protocols\r\n"), "{text}");
    server.send("\n\n").await;
    server.read_until("\n\n").await;
}

#[tokio::test]
async fn resumes_http_after_declined_upgrade() {
    let mut server = TestServer::start(MessageLimits::default());
    let upgrade =
        "POST /plain HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: foo\r\nContent-Length: 2\r\n\r\nhi";
    server.send(format!("{upgrade}{}", get("/next"))).await;

    let mut text = server.read_until("fine").await;
    while text.matches("fine").count() < 2 {
        text.push_str(&server.read_until("fine").await);
    }

    assert_eq!(server.paths(), ["/plain", "/next"]);
}

#[tokio::test]
async fn serves_java_client_offering_h2c() {
    let mut server = TestServer::start(MessageLimits::default());
    let java = "GET /a HTTP/1.1\r\nHost: a\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\n\
                HTTP2-Settings: AAMAAABkAAQAAP__\r\n\r\n";
    server.send(java).await;
    assert!(server.read_until("fine").await.starts_with("HTTP/1.1 200 OK\r\n"));
}

#[tokio::test]
async fn serves_pipeline_longer_than_limit() {
    let mut server = TestServer::start(MessageLimits { pipelined: 4, ..MessageLimits::default() });
    let mut input = "HEAD /h HTTP/1.1\r\nHost: a\r\n\r\n".to_owned();
    (0..50).for_each(|index| input.push_str(&get(&format!("/{index}"))));
    input.push_str("GET /last HTTP/1.1\r\n\r\n");
    server.send(input).await;
    let text = server.read_to_end().await;
    assert_eq!((text.matches(" 200 OK").count(), text.matches(" 400 ").count()), (51, 1), "{text}");
    assert_eq!(server.paths().len(), 51);
}

#[tokio::test]
async fn sends_100_continue() {
    let mut server = TestServer::start(MessageLimits::default());
    server.send("PUT /up HTTP/1.1\r\nHost: a\r\nContent-Length: 4\r\nExpect: 100-continue\r\n\r\n").await;
    server.read_until("HTTP/1.1 100 Continue\r\n\r\n").await;
    server.send("body").await;
    server.read_until("fine").await;
    server.send(get("/next")).await;
    server.read_until("fine").await;
    assert_eq!(server.paths(), ["/up", "/next"]);
}

#[tokio::test]
async fn detects_eof_during_pending_connect() {
    let (mut client, stream) = duplex(1024);
    let mut io = ValidatedIo::server(stream, MessageLimits::default());
    client.write_all(b"CONNECT a:1 HTTP/1.1\r\n\r\n").await.unwrap();
    let mut buffer = [0; 1024];
    assert!(io.read(&mut buffer).await.unwrap() > 0);
    drop(client);
    assert_eq!(timeout(TEST_TIMEOUT, io.read(&mut buffer)).await.unwrap().unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn serves_slow_half_closed_client() {
    for requests in [1, 2] {
        // The buffer is smaller than one response.
        let mut server = TestServer::with_buffer(MessageLimits::default(), 64);
        server.send(get("/a").repeat(requests)).await;
        server.client.shutdown().await.unwrap();
        tokio::time::sleep(TEST_TIMEOUT / 2).await;
        let text = server.read_to_end().await;
        assert_eq!(text.matches("\r\n\r\nfine").count(), requests, "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn times_out_half_closed_client() {
    let mut server = TestServer::start(MessageLimits::default());
    server.send(get("/slow")).await;
    server.client.shutdown().await.unwrap();
    assert_eq!((server.read_to_end().await, server.paths()), (String::new(), Vec::new()));
}

#[tokio::test]
async fn delivers_400_during_upload() {
    let text = send_all_with_retry(&[b"POST / HTTP/1.1\nHost: a\n\n".as_slice(), &[b'x'; 200_000]]).await;
    assert!(text.starts_with("HTTP/1.1 400 Bad Request\r\n"), "{text}");
}

#[tokio::test]
async fn delivers_early_response_during_upload() {
    for framing in ["Content-Length: 400000", "Transfer-Encoding: chunked"] {
        let head = format!("POST / HTTP/1.1\r\nHost: a\r\n{framing}\r\n\r\n");
        let chunk = [b"1000\r\n".as_slice(), &[b'x'; 0x1000], b"\r\n"].concat();
        let mut parts = vec![head.as_bytes()];
        parts.extend([chunk.as_slice(); 90]);
        let text = send_all_with_retry(&parts).await;
        assert!(text.starts_with("HTTP/1.1 200 OK\r\n"), "{framing}: {text}");
    }
}

/// Writes all of `parts` before reading the response. Retries if the test stalled for longer than the validator's
/// lingering close.
async fn send_all_with_retry(parts: &[&[u8]]) -> String {
    loop {
        let start = Instant::now();
        match send_all(parts).await {
            Ok(text) => return text,
            Err(error) => assert!(start.elapsed() >= Duration::from_secs(1), "the validator did not linger: {error}"),
        }
    }
}

async fn send_all(parts: &[&[u8]]) -> io::Result<String> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let mut client = tokio::net::TcpStream::connect(listener.local_addr()?).await?;
    let (stream, _) = listener.accept().await?;

    // Responds without reading the body, as a denial does.
    let service = service_fn(|_| async { Ok::<_, Infallible>(Response::new(Full::<Bytes>::default())) });
    let io = TokioIo::new(ValidatedIo::server(stream, MessageLimits::default()));
    tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(io, service).with_upgrades());

    for chunk in parts {
        client.write_all(chunk).await?;
        tokio::task::yield_now().await;
    }

    let mut text = String::new();
    timeout(TEST_TIMEOUT, client.read_to_string(&mut text)).await.unwrap()?;
    Ok(text)
}

#[test]
fn validated_io_is_send() {
    fn assert_send<T: Send>() {}
    assert_send::<ValidatedIo<tokio::net::TcpStream>>();
    assert_send::<ValidatorHandle>();
}
