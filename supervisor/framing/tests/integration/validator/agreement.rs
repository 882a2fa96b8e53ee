//! Differential test: the validator and hyper must agree on message boundaries.

use bytes::Bytes;
use nova_framing::{MessageLimits, RejectReason, RequestKind, ValidatorEvent};
use proptest::prelude::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::raw::{mutate, request_validator};
use super::server::{TEST_TIMEOUT, TestServer};

/// Returns the dechunked body of each message that the validator accepts, and its rejection, if any.
fn validator_messages(input: &[u8]) -> (Vec<Bytes>, Option<RejectReason>) {
    let mut validator = request_validator();
    let mut offset = 0;
    let mut bodies = Vec::new();

    let mut raw = Vec::new();
    let mut is_chunked = false;
    loop {
        let step = match validator.step(&input[offset..]) {
            Ok(step) => step,
            Err(rejection) => return (bodies, Some(rejection)),
        };

        let released = &input[offset..offset + step.release];
        offset += step.release;

        match step.event {
            ValidatorEvent::Request(request_kind) => {
                raw.clear();
                is_chunked = String::from_utf8_lossy(released).to_lowercase().contains("\r\ntransfer-encoding:");
                assert_ne!(request_kind, RequestKind::Head, "the samples contain no HEAD request");
            }
            ValidatorEvent::End => {
                raw.extend_from_slice(released);
                bodies.push(if is_chunked { dechunk(&raw) } else { raw.clone().into() });
                match validator.is_held() && input.starts_with(b"CONNECT") {
                    true => validator.close(),
                    false => validator.resume(),
                }
            }
            ValidatorEvent::NeedMore if step.release > 0 => raw.extend_from_slice(released),
            _ => return (bodies, None),
        }
    }
}

fn dechunk(mut raw: &[u8]) -> Bytes {
    let mut body = Vec::new();
    loop {
        let end = raw.iter().position(|&byte| byte == b'\r').unwrap();
        let size = usize::from_str_radix(std::str::from_utf8(&raw[..end]).unwrap(), 16).unwrap();
        if size == 0 {
            return body.into();
        }
        body.extend_from_slice(&raw[end + 2..end + 2 + size]);
        raw = &raw[end + 4 + size..];
    }
}

fn mutated_requests() -> impl Strategy<Value = Vec<u8>> {
    let pool: Vec<&'static str> = vec![
        "GET /a HTTP/1.1\r\nHost: a\r\n\r\n",
        "GET http://b.test/?q HTTP/1.1\r\nhost: a\r\nAccept: */*\r\n\r\n",
        "POST /b HTTP/1.1\r\nHost: a\r\nContent-Length: 12\r\n\r\nGET / HTTP/1",
        "POST /c HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\nb\r\n0\r\n\r\nGET / H\r\n0\r\n\r\n",
        "POST /d HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n\n\r\n0\r\nX: y\r\n\r\n",
        "PUT /e HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 3\r\n\r\nabc",
        "GET /f HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: foo\r\n\r\n",
        "OPTIONS * HTTP/1.1\r\nHost: a:80\r\n\r\n",
    ];

    let byte = prop_oneof![prop::sample::select(b"\r\n\t\0 :;,#/*0159af+-_.%HT\"<`".to_vec()), any::<u8>()];
    let edits = prop::collection::vec((any::<prop::sample::Index>(), 0..3u8, byte), 0..3);
    (prop::collection::vec(prop::sample::select(pool), 1..5), edits)
        .prop_map(|(parts, edits)| mutate(parts.concat(), edits))
}

/// Sends `input` in writes of `write_size` bytes, and compares the bodies that hyper's service receives with the
/// validator's.
async fn compare(input: Vec<u8>, write_size: usize) -> Result<(), TestCaseError> {
    let (expected, rejection) = validator_messages(&input);
    let server = TestServer::with_buffer(MessageLimits::default(), 256);
    let (mut read_half, mut write_half) = tokio::io::split(server.client);
    let text = String::from_utf8_lossy(&input).into_owned();

    let writer = tokio::spawn(async move {
        for chunk in input.chunks(write_size) {
            // The server may close early after a rejection.
            if write_half.write_all(chunk).await.is_err() {
                break;
            }
            tokio::task::yield_now().await;
        }
        write_half
    });

    let mut output = String::new();
    let mut buffer = [0; 4096];
    while rejection.is_some() || output.matches("\r\n\r\nfine").count() < expected.len() {
        let read = timeout(TEST_TIMEOUT, read_half.read(&mut buffer)).await;
        let Ok(read) = read else { return Err(TestCaseError::fail(format!("read timed out: {text:?} {output:?}"))) };
        let read = read.unwrap_or(0);
        if read == 0 {
            break;
        }
        output.push_str(&String::from_utf8_lossy(&buffer[..read]));
    }

    let write_half = writer.await.unwrap();
    drop(read_half.unsplit(write_half));
    let _ = timeout(TEST_TIMEOUT, server.task).await.unwrap();

    let received: Vec<_> = server.requests.lock().unwrap().iter().filter_map(|(_, _, body)| body.clone()).collect();
    let closes = text.contains("HTTP/1.0") || text.to_lowercase().contains("close");
    if !closes {
        prop_assert_eq!(&received, &expected, "{:?} {:?}", text, output);
        prop_assert_eq!(server.handle.rejection(), rejection, "{:?} {:?}", text, output);
        // After a request that offers an upgrade, hyper releases the connection without waiting for write capacity, so
        // the final 400 for a rejected body may be lost.
        if rejection.is_some() && !text.to_lowercase().contains("upgrade") {
            prop_assert!(output.contains("HTTP/1.1 400 Bad Request\r\n"), "{:?} {:?}", text, output);
        }
    }

    prop_assert_eq!(server.handle.outbound_rejection(), None);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn agrees_with_hyper_on_framing(input in mutated_requests(), write_size in 1..200usize) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(compare(input, write_size))?;
    }
}
