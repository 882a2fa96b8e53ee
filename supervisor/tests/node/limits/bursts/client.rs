//! Minimal async HTTP/1.1, TLS and echo clients.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

const SERVER_NAME: &str = "service-a.t.nova";

/// Reads an HTTP head, including the empty line that ends it.
pub(crate) async fn read_head(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(reader.read_u8().await?);
    }
    String::from_utf8(head).map_err(io::Error::other)
}

/// A response's status code and body.
pub(crate) type SimpleResponse = (u16, String);

/// Returns the app's response to `GET /v1/orders/1`.
pub(crate) fn ok_response() -> SimpleResponse {
    (200, "/v1/orders/1".to_owned())
}

/// Sends a request head and reads the response.
pub(crate) async fn send_request(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    head: &str,
) -> io::Result<SimpleResponse> {
    send_keep_alive_request(stream, head).await.map(|(response, _)| response)
}

/// Like [`send_request`], but also returns whether the connection is reusable.
pub(crate) async fn send_keep_alive_request(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    head: &str,
) -> io::Result<(SimpleResponse, bool)> {
    stream.write_all(head.as_bytes()).await?;
    stream.flush().await?;
    let head = read_head(stream).await?;
    let status = head.get(9..12).and_then(|code| code.parse().ok()).ok_or(io::ErrorKind::InvalidData)?;
    let length = nova_testkit::header(&head, "content-length").and_then(|length| length.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).await?;
    let keep_alive = nova_testkit::header(&head, "connection").is_none_or(|value| !value.eq_ignore_ascii_case("close"));
    Ok(((status, String::from_utf8_lossy(&body).into_owned()), keep_alive))
}

pub(crate) async fn dial(from: &str, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::new(from.parse().map_err(io::Error::other)?, 0))?;
    socket.connect(to).await
}

pub(crate) async fn tls_connect(tcp: TcpStream, config: &Arc<ClientConfig>) -> io::Result<TlsStream<TcpStream>> {
    TlsConnector::from(Arc::clone(config)).connect(ServerName::try_from(SERVER_NAME).unwrap(), tcp).await
}

/// Sends `hello` and returns the echo.
pub(crate) async fn echo(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<String> {
    stream.write_all(b"hello").await?;
    stream.flush().await?;
    let mut echoed = [0; 5];
    stream.read_exact(&mut echoed).await?;
    Ok(String::from_utf8_lossy(&echoed).into_owned())
}
