//! Tests the validator underneath a hyper HTTP/1 client.

use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Empty};
use hyper_util::rt::TokioIo;
use nova_framing::io::ValidatedIo;
use nova_framing::{MessageLimits, RejectReason, ValidatorHandle};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::time::timeout;

use super::server::TEST_TIMEOUT;

/// Sends `requests` sequentially on one connection to an app that replies with `responses` in order.
async fn send_requests(
    requests: Vec<Request<Empty<Bytes>>>,
    responses: Vec<&'static str>,
) -> (Vec<Result<(StatusCode, Bytes), hyper::Error>>, ValidatorHandle) {
    let (mut app, stream) = duplex(64 * 1024);
    let io = ValidatedIo::client(stream, MessageLimits::default());
    let handle = io.handle();
    let (mut sender, conn) = hyper::client::conn::http1::handshake(TokioIo::new(io)).await.unwrap();
    tokio::spawn(conn);

    tokio::spawn(async move {
        for raw_response in responses {
            skip_head(&mut app).await;
            app.write_all(raw_response.as_bytes()).await.unwrap();
            if raw_response.contains("until the end") {
                return;
            }
        }
        // Keep the connection open until the client closes it.
        let _ = app.read_u8().await;
    });

    let mut results = Vec::new();
    for request in requests {
        let result = async {
            sender.ready().await?;
            let response = sender.send_request(request).await?;
            let status = response.status();
            Ok((status, response.into_body().collect().await?.to_bytes()))
        };
        results.push(timeout(TEST_TIMEOUT, result).await.unwrap());
    }

    (results, handle)
}

async fn skip_head(stream: &mut DuplexStream) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
}

fn request(method: Method) -> Request<Empty<Bytes>> {
    let request = Request::builder().method(method).uri("/").header(header::HOST, "a");
    request.body(Empty::new()).unwrap()
}

#[tokio::test]
async fn rejects_ambiguous_responses() {
    for (raw_response, reason) in [
        ("HTTP/1.1 200 OK\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n", RejectReason::LengthAndChunked),
        ("HTTP/1.1 200 OK\r\nContent-Length: 3\r\nContent-Length: 3\r\n\r\n", RejectReason::DuplicateContentLength),
        ("HTTP/1.1 200 OK\nContent-Length: 0\n\n", RejectReason::BareLf),
        ("HTTP/1.1 101 Switching Protocols\r\nUpgrade: h2c\r\n\r\n", RejectReason::UnsolicitedUpgrade),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3,x\r\nabc\r\n0\r\n\r\n", RejectReason::BadChunk),
    ] {
        let (results, handle) = send_requests(vec![request(Method::GET)], vec![raw_response]).await;
        assert!(results[0].is_err(), "{raw_response:?}");
        assert_eq!(handle.rejection(), Some(reason), "{raw_response:?}");
        assert!(!handle.is_reusable());
    }
}

#[tokio::test]
async fn extra_response_prevents_reuse() {
    let two_responses =
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhiHTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nevil";
    let (results, handle) = send_requests(vec![request(Method::GET), request(Method::GET)], vec![two_responses]).await;
    assert_eq!(results[0].as_ref().unwrap().1, "hi");
    assert!(results[1].is_err());
    assert_eq!((handle.rejection(), handle.is_reusable()), (Some(RejectReason::UnsolicitedResponse), false));
}

#[tokio::test]
async fn reuses_connection_for_head_and_get() {
    let requests = [Method::HEAD, Method::GET, Method::GET].map(request);
    let responses = vec![
        "HTTP/1.1 200 OK\r\nContent-Length: 500\r\n\r\n",
        "HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n",
        "HTTP/1.1 204 No Content\r\n\r\n",
    ];

    let (results, handle) = send_requests(requests.into(), responses).await;
    let bodies: Vec<_> = results.into_iter().map(|result| result.unwrap().1).collect();
    assert_eq!(bodies, ["", "hi", ""]);
    assert!(handle.is_reusable() && handle.rejection().is_none() && handle.outbound_rejection().is_none());
}

#[tokio::test]
async fn close_delimited_response_prevents_reuse() {
    let raw_response = "HTTP/1.1 200 OK\r\n\r\nuntil the end";
    let (results, handle) = send_requests(vec![request(Method::GET)], vec![raw_response]).await;
    assert_eq!(results[0].as_ref().unwrap().1, "until the end");
    assert_eq!((handle.rejection(), handle.is_reusable()), (None, false));
}

#[tokio::test]
async fn reports_invalid_outbound_request() {
    let mut without_host = request(Method::GET);
    without_host.headers_mut().clear();
    let (results, handle) = send_requests(vec![without_host], vec![]).await;
    assert!(results[0].is_err());
    assert_eq!((handle.rejection(), handle.outbound_rejection()), (None, Some(RejectReason::MissingHost)));
}

#[tokio::test]
async fn preserves_bytes_sent_with_101() {
    let (mut app, stream) = duplex(64 * 1024);
    let io = ValidatedIo::client(stream, MessageLimits::default());
    let (mut sender, conn) = hyper::client::conn::http1::handshake(TokioIo::new(io)).await.unwrap();
    tokio::spawn(conn.with_upgrades());
    let mut upgrade = request(Method::GET);
    upgrade.headers_mut().insert(header::CONNECTION, "upgrade".parse().unwrap());
    upgrade.headers_mut().insert(header::UPGRADE, "websocket".parse().unwrap());

    let respond = async {
        skip_head(&mut app).await;
        let switching_protocols =
            "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\nframe\n";
        app.write_all(switching_protocols.as_bytes()).await.unwrap();
    };

    let (response, ()) =
        timeout(TEST_TIMEOUT, async { tokio::join!(sender.send_request(upgrade), respond) }).await.unwrap();
    let mut response = response.unwrap();
    assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);

    let upgraded = hyper::upgrade::on(&mut response).await.unwrap();
    let parts = upgraded.downcast::<TokioIo<ValidatedIo<DuplexStream>>>().unwrap();
    let (_stream, early) = parts.io.into_inner().into_parts();
    assert_eq!((parts.read_buf, early), (Bytes::new(), Bytes::from_static(b"frame\n")));
}
