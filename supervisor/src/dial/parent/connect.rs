//! Opens a tunnel through a parent proxy with HTTP CONNECT.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use nova_audit::{DetailCode, Reason};
use rustls_pki_types::ServerName;
use tokio::io::AsyncReadExt;
use tokio_rustls::TlsConnector;
use zeroize::Zeroizing;

use super::{ParentProxy, ProxyFiles};
use crate::cause::log_cause;
use crate::dial::UpstreamDialError;
use crate::net::stream::{Stream, write_and_flush};
use crate::net::tls_records::RecordReader;
use crate::tls::HandshakeError;

/// Covers the TLS handshake with the proxy and the CONNECT exchange. Proxies dial the destination before they respond.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_HEAD_LEN: usize = 16 * 1024;
const MAX_HEADERS: usize = 64;

/// Requests a tunnel to `host`:`port` on `stream`, which is connected to `parent`.
pub(in crate::dial) async fn open_tunnel(
    parent: &ParentProxy,
    stream: Stream,
    addr: SocketAddr,
    host: &str,
    port: u16,
) -> Result<Stream, UpstreamDialError> {
    let files = parent.current.load_full();
    let handshake = async {
        let mut stream = connect_tls(parent, &files, stream).await?;
        send_connect(&mut stream, &files, host, port).await?;
        Ok(stream)
    };

    let result = tokio::time::timeout(TUNNEL_TIMEOUT, handshake).await.unwrap_or(Err(TunnelError::Timeout));
    result.map_err(|error| {
        tracing::debug!(proxy = parent.name(), %addr, detail = error.detail().as_str(), "failed to open a tunnel through the proxy");
        UpstreamDialError::for_addr(error.reason(), addr).with_detail(error.detail())
    })
}

/// An error from establishing a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TunnelError {
    /// 407: credentials are missing or wrong.
    Login,
    /// 403.
    Forbidden,
    /// Any other non-2xx status.
    Status,
    /// The response is not HTTP, or its head is too long.
    Malformed,
    /// The proxy closed the connection.
    Closed,
    /// The TLS handshake failed, because of a bad certificate or because the proxy does not speak TLS.
    Identity,
    Timeout,
}

impl TunnelError {
    /// Returns the detail for the audit record.
    fn detail(self) -> DetailCode {
        match self {
            Self::Login => DetailCode::ProxyLogin,
            Self::Forbidden => DetailCode::ProxyForbidden,
            Self::Status => DetailCode::ProxyStatus,
            Self::Malformed => DetailCode::ProxyMalformed,
            Self::Closed => DetailCode::ProxyClosed,
            Self::Identity => DetailCode::ProxyIdentity,
            Self::Timeout => DetailCode::ProxyTimeout,
        }
    }

    const fn reason(self) -> Reason {
        match self {
            Self::Timeout => Reason::UpstreamTimeout,
            _ => Reason::UpstreamProxy,
        }
    }
}

async fn connect_tls(parent: &ParentProxy, files: &ProxyFiles, stream: Stream) -> Result<Stream, TunnelError> {
    let Some(config) = &files.tls else { return Ok(stream) };
    let name = ServerName::try_from(parent.config.url.host.as_str().to_owned()).map_err(|_| TunnelError::Identity)?;
    let connected = TlsConnector::from(Arc::clone(config)).connect(name, stream).await;
    match connected.inspect_err(|error| log_cause!(error, "TLS handshake with the proxy failed")) {
        Ok(tls) => Ok(Stream::TlsClient(RecordReader::boxed(tls), None)),
        Err(error) if HandshakeError::from_io(&error) == HandshakeError::Closed => Err(TunnelError::Closed),
        Err(_) => Err(TunnelError::Identity),
    }
}

async fn send_connect(stream: &mut Stream, files: &ProxyFiles, host: &str, port: u16) -> Result<(), TunnelError> {
    let request = connect_request(files, host, port);
    let sent = write_and_flush(stream, &request).await;
    sent.inspect_err(|error| log_cause!(error, "failed to send CONNECT")).map_err(|_| TunnelError::Closed)?;

    let head = read_head(stream).await?;
    match parse_status(&head).ok_or(TunnelError::Malformed)? {
        200..=299 => Ok(()),
        407 => Err(TunnelError::Login),
        403 => Err(TunnelError::Forbidden),
        300..=599 => Err(TunnelError::Status),
        _ => Err(TunnelError::Malformed),
    }
}

fn connect_request(files: &ProxyFiles, host: &str, port: u16) -> Zeroizing<Vec<u8>> {
    let needs_brackets = host.contains(':') && !host.starts_with('[');
    let authority = if needs_brackets { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    let login = files.login.as_ref().map_or(&[][..], |login| login.encoded());

    // Allocate once, because a reallocation would leave copies of the login behind.
    let mut request = Zeroizing::new(Vec::with_capacity(2 * authority.len() + login.len() + 128));
    request.extend_from_slice(format!("CONNECT {authority} HTTP/1.1\r\nHost: {authority}\r\n").as_bytes());

    if !login.is_empty() {
        request.extend_from_slice(b"Proxy-Authorization: Basic ");
        request.extend_from_slice(login);
        request.extend_from_slice(b"\r\n");
    }

    request.extend_from_slice(b"\r\n");
    request
}

/// Reads the response head one byte at a time. Any bytes after it belong to the tunnel and could not be pushed back.
async fn read_head(stream: &mut Stream) -> Result<Vec<u8>, TunnelError> {
    let mut head = Vec::with_capacity(256);
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == MAX_HEAD_LEN {
            return Err(TunnelError::Malformed);
        }

        match stream.read_u8().await.inspect_err(|error| log_cause!(error, "failed to read CONNECT response")) {
            Ok(byte) => head.push(byte),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(TunnelError::Malformed),
            Err(_) => return Err(TunnelError::Closed),
        }

        // Fail early on a non-HTTP response, which might never end.
        if !head.starts_with(b"HTTP/1.".get(..head.len().min(7)).unwrap_or_default()) {
            return Err(TunnelError::Malformed);
        }
    }

    Ok(head)
}

/// Returns the status code, or `None` if `head` is not a complete, valid response head.
fn parse_status(head: &[u8]) -> Option<u16> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    let parsed = response.parse(head).ok()?;
    if parsed.is_complete() { response.code } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_only_complete_head() {
        assert_eq!(parse_status(b"HTTP/1.1 200 OK\r\n\r\n"), Some(200));
        assert_eq!(parse_status(b"HTTP/1.0 407 Proxy Authentication Required\r\nA: b\r\n\r\n"), Some(407));
        for bad in [&b"HTTP/1.1 200 OK\r\n"[..], b"HTTP/2 200\r\n\r\n", b"HTTP/1.1 20\r\n\r\n", b"SSH-2.0-x\r\n\r\n"] {
            assert_eq!(parse_status(bad), None);
        }
        let many = format!("HTTP/1.1 200 OK\r\n{}\r\n", "a: b\r\n".repeat(65));
        assert_eq!(parse_status(many.as_bytes()), None);
    }

    #[test]
    fn brackets_ipv6_literals() {
        let files = ProxyFiles { tls: None, login: None };
        let text = |host| String::from_utf8(connect_request(&files, host, 443).to_vec()).unwrap();
        assert!(text("2001:db8::1").starts_with("CONNECT [2001:db8::1]:443 HTTP/1.1\r\nHost: [2001:db8::1]:443\r\n"));
        assert!(text("a.test").ends_with("Host: a.test:443\r\n\r\n"));
    }
}
