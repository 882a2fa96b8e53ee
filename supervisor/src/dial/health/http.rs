//! HTTP health check. Sends a GET and reads only as far as the final status code.

use nova_audit::Reason;
use nova_daemon::guest::GuestStream;
use tokio::io::AsyncReadExt;

use super::{check_failed, close};
use crate::net::stream::write_and_flush;

/// Length of `HTTP/1.1 200`.
const STATUS_PREFIX_LEN: usize = 12;
/// Maximum size of the interim responses (100, 103) before the final status.
const MAX_RESPONSE_LEN: usize = 16 * 1024;

/// Succeeds if `path` returns 2xx. The caller applies the timeout.
pub(super) async fn check(mut stream: GuestStream, host: &str, path: &str) -> Result<(), Reason> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    write_and_flush(&mut stream, request.as_bytes()).await.map_err(check_failed)?;

    let mut response = Vec::with_capacity(256);
    while response.len() < MAX_RESPONSE_LEN {
        let eof = stream.read_buf(&mut response).await.map_err(check_failed)? == 0;
        match parse_status(&response, eof) {
            ParsedStatus::Final(200..=299) => {
                close(stream).await;
                return Ok(());
            }
            ParsedStatus::Incomplete if !eof => {}
            ParsedStatus::Final(_) | ParsedStatus::Incomplete | ParsedStatus::Invalid => break,
        }
    }

    Err(Reason::GuestRefused)
}

#[derive(Debug, PartialEq, Eq)]
enum ParsedStatus {
    Final(u16),
    Incomplete,
    /// The response is not HTTP/1.
    Invalid,
}

/// Parses the final status code from the start of a response. `eof` means that no more input follows.
fn parse_status(mut response: &[u8], eof: bool) -> ParsedStatus {
    loop {
        let Some((line, rest)) = response.split_at_checked(STATUS_PREFIX_LEN) else {
            let start = &b"HTTP/1."[..response.len().min(7)];
            return if response.starts_with(start) { ParsedStatus::Incomplete } else { ParsedStatus::Invalid };
        };

        let code = match line {
            [b'H', b'T', b'T', b'P', b'/', b'1', b'.', b'0'..=b'9', b' ', code @ ..] => code,
            _ => return ParsedStatus::Invalid,
        };

        let code = str::from_utf8(code).ok().filter(|code| code.bytes().all(|byte| byte.is_ascii_digit()));
        let Some(code) = code.and_then(|code| code.parse().ok()) else { return ParsedStatus::Invalid };

        match rest.first() {
            Some(b' ' | b'\r' | b'\n') => {}
            None if eof => {}
            None => return ParsedStatus::Incomplete,
            Some(_) => return ParsedStatus::Invalid,
        }

        // Skip interim responses, which have no body. A 101 is final, since no HTTP follows it.
        if !matches!(code, 100 | 102..=199) {
            return ParsedStatus::Final(code);
        }

        let Some(next) = skip_head(rest) else { return ParsedStatus::Incomplete };
        response = next;
    }
}

fn skip_head(bytes: &[u8]) -> Option<&[u8]> {
    let end = |terminator: &[u8]| {
        bytes.windows(terminator.len()).position(|window| window == terminator).map(|pos| pos + terminator.len())
    };
    let end = [end(b"\r\n\r\n"), end(b"\n\n")].into_iter().flatten().min()?;
    bytes.get(end..)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_status_incrementally() {
        let early = "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n";
        for (response, expected) in [
            ("HTTP/1.1 200 ".to_owned(), ParsedStatus::Final(200)),
            ("HTTP/1.0 204\r\n".to_owned(), ParsedStatus::Final(204)),
            ("HTTP/1.1 200 \u{e9}t\u{e9}: all  is well\r\n".to_owned(), ParsedStatus::Final(200)),
            (format!("HTTP/1.1 100 Continue\r\n\r\n{early}HTTP/1.1 503 No\r\n"), ParsedStatus::Final(503)),
            ("HTTP/1.1 100 Continue\n\nHTTP/1.1 200 OK\n".to_owned(), ParsedStatus::Final(200)),
            ("HTTP/1.1 101 Switching Protocols\r\n".to_owned(), ParsedStatus::Final(101)),
            (early.to_owned(), ParsedStatus::Incomplete),
            ("HTTP/1.1 103 Early Hints\r\nLi".to_owned(), ParsedStatus::Incomplete),
            ("HTTP/1.1 200".to_owned(), ParsedStatus::Incomplete),
            ("HT".to_owned(), ParsedStatus::Incomplete),
            ("HTTP/1.1 2000 OK".to_owned(), ParsedStatus::Invalid),
            ("HTTP/1.1 +20 OK".to_owned(), ParsedStatus::Invalid),
            ("HTTP/2 200 OK\r\n".to_owned(), ParsedStatus::Invalid),
            ("SSH-2.0".to_owned(), ParsedStatus::Invalid),
        ] {
            assert_eq!(parse_status(response.as_bytes(), false), expected, "{response:?}");
        }

        assert_eq!(parse_status(b"HTTP/1.1 200", true), ParsedStatus::Final(200), "EOF should complete the line");
    }
}
