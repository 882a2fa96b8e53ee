//! The direct path must read the same messages however its input is split, and the same fields as httparse.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use nova_framing::MessageLimits;
use nova_framing::direct::{BodyPart, Connection, Fields, NextRequest, RequestHead};
use nova_framing::io::ValidatedIo;
use tokio::io::{AsyncRead, Join, ReadBuf, Sink};

type Peer<'a> = Join<Pieces<'a>, Sink>;

/// Input that arrives in pieces of at most `len` bytes.
struct Pieces<'a> {
    rest: &'a [u8],
    len: usize,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Message {
    fields: Vec<String>,
    body: Vec<u8>,
    trailers: Vec<String>,
    is_complete: bool,
}

/// Checks a stream of requests.
pub fn check(input: &[u8]) {
    let whole = block_on(read_requests(input, usize::MAX));
    assert_eq!(whole, block_on(read_requests(input, 1)));

    if let Some(first) = whole.first() {
        let mut headers = [httparse::EMPTY_HEADER; 100];
        let mut request = httparse::Request::new(&mut headers);
        assert!(request.parse(input).is_ok_and(|status| status.is_complete()));

        let expected = request.headers.iter().map(|field| describe(field.name.as_bytes(), field.value));
        assert_eq!(first.fields, expected.collect::<Vec<_>>());
    }
}

/// Checks the response to a GET request.
pub fn check_response(input: &[u8]) {
    assert_eq!(block_on(read_response(input, usize::MAX)), block_on(read_response(input, 1)));
}

async fn read_requests(input: &[u8], piece_len: usize) -> Vec<Message> {
    let mut messages = Vec::new();
    let mut connection = connect(ValidatedIo::server, input, piece_len);

    while let Ok(NextRequest::Head(head)) = poll_fn(|cx| connection.poll_request(cx)).await {
        messages.push(read_body(&mut connection, &head.fields).await);

        let (response, ()) = http::Response::new(()).into_parts();
        connection.queue_response(response.into(), Some(0), false);
        connection.queue_end();
        assert!(poll_fn(|cx| connection.poll_flush(cx)).await.is_ok());
    }

    messages
}

async fn read_response(input: &[u8], piece_len: usize) -> Vec<Message> {
    let mut connection = connect(ValidatedIo::client, input, piece_len);
    let mut request = RequestHead { method: http::Method::GET, uri: http::Uri::default(), fields: Fields::default() };
    request.fields.insert(&http::header::HOST, &http::HeaderValue::from_static("a"));

    connection.queue_request(&mut request, false);
    assert!(poll_fn(|cx| connection.poll_flush(cx)).await.is_ok());

    let mut messages = Vec::new();
    while let Ok(head) = poll_fn(|cx| connection.poll_response(cx)).await {
        messages.push(read_body(&mut connection, head.fields()).await);
    }

    messages
}

async fn read_body(connection: &mut Connection<Peer<'_>>, fields: &Fields) -> Message {
    let mut message = Message { fields: describe_all(fields), ..Message::default() };
    loop {
        match poll_fn(|cx| connection.poll_body(cx)).await {
            Ok(Some(BodyPart::Data(data))) => message.body.extend_from_slice(&data),
            Ok(Some(BodyPart::Trailers(trailers))) => message.trailers = describe_all(&trailers),
            end => return Message { is_complete: end.is_ok(), ..message },
        }
    }
}

fn connect<'a>(
    role: fn(Peer<'a>, MessageLimits) -> ValidatedIo<Peer<'a>>,
    input: &'a [u8],
    piece_len: usize,
) -> Connection<Peer<'a>> {
    let peer = tokio::io::join(Pieces { rest: input, len: piece_len }, tokio::io::sink());
    let mut io = Box::new(role(peer, MessageLimits::default()));
    io.start_index();

    Connection::new(io).map_err(drop).expect("a new stream is between messages")
}

fn describe_all(fields: &Fields) -> Vec<String> {
    fields.iter().map(|(name, value)| describe(name, value)).collect()
}

fn describe(name: &[u8], value: &[u8]) -> String {
    format!("{}:{}", name.to_ascii_lowercase().escape_ascii(), value.escape_ascii())
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime without I/O needs no resources").block_on(future)
}

impl AsyncRead for Pieces<'_> {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (piece, rest) = self.rest.split_at(self.len.min(self.rest.len()).min(buf.remaining()));
        buf.put_slice(piece);
        self.rest = rest;
        Poll::Ready(Ok(()))
    }
}
