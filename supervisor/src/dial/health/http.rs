//! Asks an app with GET. The status of the answer says whether the app is well; nothing behind the status is read.

use nova_daemon::guest::GuestStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::reason::Reason;

/// Length of `HTTP/1.1 200`.
const LINE: usize = 12;
/// Most bytes of interim answers (100, 103) in front of the status.
const MOST: usize = 16 * 1024;

/// Whether `path` is answered with 2xx. The caller sets the deadline.
pub(super) async fn check(mut stream: GuestStream, host: &str, path: &str) -> Result<(), Reason> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.map_err(|_| Reason::GuestRefused)?;
    stream.flush().await.map_err(|_| Reason::GuestRefused)?;
    let mut answer = Vec::with_capacity(256);
    while answer.len() < MOST {
        let ended = stream.read_buf(&mut answer).await.map_err(|_| Reason::GuestRefused)? == 0;
        match status(&answer, ended) {
            Status::Final(200..=299) => return Ok(()),
            Status::Incomplete if !ended => {}
            Status::Final(_) | Status::Incomplete | Status::None => return Err(Reason::GuestRefused),
        }
    }
    Err(Reason::GuestRefused)
}

#[derive(Debug, PartialEq, Eq)]
enum Status {
    Final(u16),
    /// More must come.
    Incomplete,
    /// This is no HTTP/1.
    None,
}

/// The status that these first bytes of an answer say. `ended`: there are no more.
fn status(mut answer: &[u8], ended: bool) -> Status {
    loop {
        let Some((line, rest)) = answer.split_at_checked(LINE) else {
            let start = &b"HTTP/1."[..answer.len().min(7)];
            return if answer.starts_with(start) { Status::Incomplete } else { Status::None };
        };
        let code = match line {
            [b'H', b'T', b'T', b'P', b'/', b'1', b'.', b'0'..=b'9', b' ', code @ ..] => code,
            _ => return Status::None,
        };
        let code = str::from_utf8(code).ok().filter(|code| code.bytes().all(|byte| byte.is_ascii_digit()));
        let Some(code) = code.and_then(|code| code.parse().ok()) else { return Status::None };
        match rest.first() {
            Some(b' ' | b'\r' | b'\n') => {}
            None if ended => {}
            None => return Status::Incomplete,
            Some(_) => return Status::None,
        }
        // An interim answer has a head and no body; the real one follows. 101 is the last one in HTTP.
        if !matches!(code, 100 | 102..=199) {
            return Status::Final(code);
        }
        let Some(next) = behind_head(rest) else { return Status::Incomplete };
        answer = next;
    }
}

fn behind_head(bytes: &[u8]) -> Option<&[u8]> {
    let end = |mark: &[u8]| bytes.windows(mark.len()).position(|found| found == mark).map(|at| at + mark.len());
    let end = [end(b"\r\n\r\n"), end(b"\n\n")].into_iter().flatten().min()?;
    bytes.get(end..)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_is_known_as_soon_as_it_is_there_and_however_it_comes() {
        let early = "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n";
        for (answer, wanted) in [
            ("HTTP/1.1 200 ".to_owned(), Status::Final(200)),
            ("HTTP/1.0 204\r\n".to_owned(), Status::Final(204)),
            ("HTTP/1.1 200 \u{e9}t\u{e9}: all  is well\r\n".to_owned(), Status::Final(200)),
            (format!("HTTP/1.1 100 Continue\r\n\r\n{early}HTTP/1.1 503 No\r\n"), Status::Final(503)),
            ("HTTP/1.1 100 Continue\n\nHTTP/1.1 200 OK\n".to_owned(), Status::Final(200)),
            ("HTTP/1.1 101 Switching Protocols\r\n".to_owned(), Status::Final(101)),
            (early.to_owned(), Status::Incomplete),
            ("HTTP/1.1 103 Early Hints\r\nLi".to_owned(), Status::Incomplete),
            ("HTTP/1.1 200".to_owned(), Status::Incomplete),
            ("HT".to_owned(), Status::Incomplete),
            ("HTTP/1.1 2000 OK".to_owned(), Status::None),
            ("HTTP/1.1 +20 OK".to_owned(), Status::None),
            ("HTTP/2 200 OK\r\n".to_owned(), Status::None),
            ("SSH-2.0".to_owned(), Status::None),
        ] {
            assert_eq!(status(answer.as_bytes(), false), wanted, "{answer:?}");
        }
        assert_eq!(status(b"HTTP/1.1 200", true), Status::Final(200), "nothing more comes");
    }
}
