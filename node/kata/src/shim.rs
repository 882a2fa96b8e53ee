//! Where a sandbox's guest is. Its shim chose that, and says so on its monitor socket: `GET /agent-url`.
//!
//! ```text
//! vsock://2628234330:1024                 AF_VSOCK, by CID (QEMU)
//! hvsock:///run/vc/vm/<id>/clh.sock:1024  the Unix socket of the VMM's muxer (Cloud Hypervisor, Firecracker, Dragonball)
//! ```
//!
//! Both shims speak the same HTTP, each in a folder of its own.

use std::io;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use nova_daemon::guest::{GuestAddress, Transport};
use nova_daemon::unix::UnixStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// Where shims have the folders of their sandboxes: that in Go, and that in Rust. Some releases of the first use both.
pub const DEFAULT_SHIM_DIRS: [&str; 2] = ["/run/vc/sbs", "/run/kata"];

/// In the folder of a sandbox.
const MONITOR_SOCKET: &str = "shim-monitor.sock";
/// HTTP/1.0: the answer comes in one piece and ends with the connection.
const AGENT_URL_REQUEST: &[u8] = b"GET /agent-url HTTP/1.0\r\nHost: shim\r\n\r\n";
/// The status of an answer.
const HTTP_OK: u16 = 200;
/// A shim answers from memory.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest answer that is read, in bytes. The true one has a few hundred.
const MAX_RESPONSE_LEN: u64 = 16 * 1024;
/// CIDs below are the hypervisor, this machine and the host.
const MIN_GUEST_CID: u32 = 3;
/// What fits into a socket address beside its end.
const MAX_SOCKET_PATH_LEN: usize = 107;

/// Where a guest is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuestLocation {
    /// On AF_VSOCK.
    Vsock {
        /// Its CID.
        cid: u32,
    },
    /// Behind the muxer of its VMM.
    Hybrid {
        /// The muxer's socket.
        socket: PathBuf,
    },
}

impl GuestLocation {
    /// What to dial for a port of the guest.
    #[must_use]
    pub fn port(&self, port: u32) -> GuestAddress {
        let transport = match self {
            Self::Vsock { cid } => Transport::Vsock(*cid),
            // Nobody ends one direction alone on such a connection.
            Self::Hybrid { socket } => Transport::Hybrid { socket: socket.clone(), vmm_uid: None, half_close: true },
        };
        GuestAddress { transport, port }
    }
}

/// Why nobody knows where a guest is.
#[derive(Debug, thiserror::Error)]
pub enum ShimError {
    /// This can be no sandbox.
    #[error("{0:?} is no id of a sandbox: give the one that the container runtime uses")]
    InvalidId(String),
    /// The sandbox is not complete, or there is none.
    #[error(
        "no shim says where the guest of sandbox {sandbox} is: {source}; it does so when the sandbox is complete, so ask again until \
         your deadline"
    )]
    NotYet {
        /// Its id.
        sandbox: String,
        /// Why.
        source: io::Error,
    },
    /// The shim says something else.
    #[error("the shim of sandbox {sandbox} says {response:?}, which is no place where a guest with vsock can be")]
    UnsupportedUrl {
        /// Its id.
        sandbox: String,
        /// The beginning of it.
        response: String,
    },
}

/// Asks the shim of a sandbox where its guest is.
///
/// # Errors
/// [`ShimError::NotYet`] until the sandbox is complete.
pub async fn locate(sandbox: &str) -> Result<GuestLocation, ShimError> {
    locate_in(&DEFAULT_SHIM_DIRS.map(Path::new), sandbox).await
}

/// The same where the shims' folders are elsewhere, as without root.
///
/// # Errors
/// As [`locate`].
pub async fn locate_in(dirs: &[&Path], sandbox: &str) -> Result<GuestLocation, ShimError> {
    if !is_valid_id(sandbox) {
        return Err(ShimError::InvalidId(sandbox.to_owned()));
    }
    let mut source = io::Error::from(io::ErrorKind::NotFound);
    for dir in dirs {
        let result = timeout(REQUEST_TIMEOUT, fetch_agent_url(&dir.join(sandbox).join(MONITOR_SOCKET))).await;
        match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(response) => {
                let unknown =
                    || ShimError::UnsupportedUrl { sandbox: sandbox.to_owned(), response: response.chars().take(200).collect() };
                return parse_agent_url(&response).ok_or_else(unknown);
            }
            // The other folder may have it; what is there and fails says more than what is not.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => source = error,
        }
    }
    Err(ShimError::NotYet { sandbox: sandbox.to_owned(), source })
}

async fn fetch_agent_url(socket: &Path) -> io::Result<String> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(AGENT_URL_REQUEST).await?;
    let mut raw = Vec::new();
    stream.take(MAX_RESPONSE_LEN).read_to_end(&mut raw).await?;
    let (status, body) = parse_response(&raw).ok_or_else(|| io::Error::other("its answer is not whole, or no HTTP"))?;
    let text = String::from_utf8_lossy(body).trim().to_owned();
    if status != HTTP_OK {
        // For people: no place begins like that.
        return Ok(format!("{status} {text}"));
    }
    // The shim in Rust answers also while it has no guest.
    if text.is_empty() || text.starts_with(':') {
        return Err(io::Error::other("it has no guest yet"));
    }
    Ok(text)
}

/// Status and body of a whole answer.
fn parse_response(raw: &[u8]) -> Option<(u16, &[u8])> {
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head_len) = response.parse(raw).ok()? else { return None };
    let (status, body) = (response.code?, raw.get(head_len..)?);
    let find_header = |name: &str| response.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
    if find_header("transfer-encoding").is_some() {
        return None;
    }
    let Some(length) = find_header("content-length") else { return Some((status, body)) };
    let length: usize = std::str::from_utf8(length.value).ok()?.parse().ok()?;
    (length == body.len()).then_some((status, body))
}

/// Where `vsock://<cid>:<port>` or `hvsock://<path>:<port>` leads. The port is that of Kata's own agent.
fn parse_agent_url(url: &str) -> Option<GuestLocation> {
    let (scheme, rest) = url.split_once("://")?;
    let (target, port) = rest.rsplit_once(':')?;
    parse_u32(port)?;
    match scheme {
        "vsock" => {
            let cid = parse_u32(target).filter(|cid| (MIN_GUEST_CID..u32::MAX).contains(cid))?;
            Some(GuestLocation::Vsock { cid })
        }
        "hvsock" => {
            let socket = PathBuf::from(target);
            let is_plain = socket.is_absolute()
                && target.len() <= MAX_SOCKET_PATH_LEN
                && !target.contains(char::is_control)
                && !socket.components().any(|part| part == Component::ParentDir);
            is_plain.then_some(GuestLocation::Hybrid { socket })
        }
        _ => None,
    }
}

fn parse_u32(text: &str) -> Option<u32> {
    text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok())?
}

/// One folder's name, and never a way to another.
fn is_valid_id(text: &str) -> bool {
    (1..=128).contains(&text.len())
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_guest_urls() {
        assert_eq!(parse_agent_url("vsock://2628234330:1024"), Some(GuestLocation::Vsock { cid: 2_628_234_330 }));
        let socket = "/run/vc/vm/x/clh.sock";
        assert_eq!(parse_agent_url(&format!("hvsock://{socket}:1024")), Some(GuestLocation::Hybrid { socket: socket.into() }));
        for bad in [
            "vsock://2:1024",
            "vsock://4294967295:1024",
            "vsock://+5:1024",
            "vsock://5",
            "vsock://5:",
            "vsock://:1024",
            "hvsock://clh.sock:1024",
            "hvsock:///run/../etc/x:1024",
            "hvsock:///run/x\n:1024",
            "remote:///run/x:1024",
            "/run/x:1024",
        ] {
            assert_eq!(parse_agent_url(bad), None, "{bad}");
        }
        assert_eq!(parse_agent_url(&format!("hvsock:///{}:1024", "x".repeat(MAX_SOCKET_PATH_LEN))), None);
    }

    #[test]
    fn rejects_truncated_response() {
        let raw = b"HTTP/1.0 200 OK\r\nContent-Length: 15\r\n\r\nvsock://55:1024";
        assert_eq!(parse_response(raw), Some((200, &b"vsock://55:1024"[..])));
        assert_eq!(parse_response(&raw[..raw.len() - 3]), None, "another port, or another CID");
        assert_eq!(parse_response(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"), None);
        assert_eq!(parse_response(b"vsock://55:1024"), None);
    }

    #[test]
    fn rejects_path_traversal_in_id() {
        assert!(is_valid_id("340b412c97bf1375cdda56bfa8f18c8a") && is_valid_id("a_b.c-1"));
        for bad in ["", ".", "..", "../x", "a/b", "a b", "-x", &"x".repeat(129)] {
            assert!(!is_valid_id(bad), "{bad}");
        }
    }
}
