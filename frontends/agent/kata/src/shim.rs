//! Locates a sandbox's guest by querying `GET /agent-url` on the Kata shim's monitor socket.
//!
//! ```text
//! vsock://2628234330:1024                 AF_VSOCK, by CID (QEMU)
//! hvsock:///run/vc/vm/<id>/clh.sock:1024  the Unix socket of the VMM's muxer (Cloud Hypervisor, Firecracker, Dragonball)
//! ```
//!
//! The Go and Rust shims serve the same HTTP API from different directories.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use nova_daemon::guest::{GuestAddress, Transport};
use nova_daemon::net::unix::UnixStream;
use rustix::fs::{Mode, OFlags, open};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// Sandbox directories of the Go shim and the Rust shim. Some releases of the Go shim use both.
pub const DEFAULT_SHIM_DIRS: [&str; 2] = ["/run/vc/sbs", "/run/kata"];

/// File name of the monitor socket in a sandbox directory.
const MONITOR_SOCKET: &str = "shim-monitor.sock";
/// Uses HTTP/1.0 so that the response is not chunked and ends with the connection.
const AGENT_URL_REQUEST: &[u8] = b"GET /agent-url HTTP/1.0\r\nHost: shim\r\n\r\n";
const HTTP_OK: u16 = 200;
/// Request timeout. A shim responds from memory.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum response length in bytes. A real response has a few hundred.
const MAX_RESPONSE_LEN: u64 = 16 * 1024;
/// Lower CIDs are reserved for the hypervisor, loopback and the host. See vsock(7).
pub const MIN_GUEST_CID: u32 = 3;
/// Capacity of `sun_path`, excluding the terminating NUL.
const MAX_SOCKET_PATH_LEN: usize = 107;

/// The location of a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuestLocation {
    /// Reachable over `AF_VSOCK`.
    Vsock { cid: u32 },
    /// Reachable through the Unix socket of the VMM's hybrid vsock muxer.
    Hybrid { socket: PathBuf },
    /// A container, reachable through the sockets in its pod's directory. No shim reports this.
    Direct { dir: PathBuf },
}

impl GuestLocation {
    /// Returns the address of a port in the guest.
    pub fn port(&self, port: u32) -> GuestAddress {
        let transport = match self {
            Self::Vsock { cid } => Transport::Vsock { cid: *cid, framed: false },
            // These connections never half-close, so there is no need to emulate it.
            Self::Hybrid { socket } => Transport::Hybrid { socket: socket.clone(), vmm_uid: None, half_close: true },
            Self::Direct { dir } => Transport::Direct { dir: dir.clone(), server_uid: None, framed: false },
        };
        GuestAddress { transport, port }
    }

    /// Returns the address of a port in the guest, at the socket that is now at this location.
    ///
    /// A supervisor or VMM that can write to the socket's directory could otherwise redirect the caller to a privileged
    /// socket, or to another pod's guest.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::InvalidInput`] for a symlink or any other file that is not a socket.
    pub fn pin(&self, port: u32) -> io::Result<PinnedAddress> {
        let Self::Hybrid { socket } = self else {
            return Ok(PinnedAddress { address: self.port(port), _socket: None });
        };

        let file = File::from(open(socket, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?);
        if !file.metadata()?.file_type().is_socket() {
            let message = format!("{} is a link or not a socket: use the VMM's own socket", socket.display());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }

        let location = Self::Hybrid { socket: format!("/proc/self/fd/{}", file.as_raw_fd()).into() };
        Ok(PinnedAddress { address: location.port(port), _socket: Some(file) })
    }
}

/// A guest's address that a rename or a symlink cannot redirect.
#[derive(Debug)]
pub struct PinnedAddress {
    /// Valid until this value is dropped.
    pub address: GuestAddress,
    _socket: Option<File>,
}

/// An error locating a guest.
#[derive(Debug, thiserror::Error)]
pub enum ShimError {
    #[error("invalid sandbox ID {0:?}: use the ID assigned by the container runtime")]
    InvalidId(String),
    /// The sandbox is still being created, or does not exist.
    #[error(
        "cannot locate the guest of sandbox {sandbox}: {source}; the shim responds once the sandbox is \
         created, so retry until your deadline"
    )]
    NotYet {
        sandbox: String,
        /// The most relevant error among the shim directories.
        source: io::Error,
    },
    #[error("the shim of sandbox {sandbox} returned {response:?}, which is not a vsock guest URL")]
    UnsupportedUrl {
        sandbox: String,
        /// The first 200 characters of the response.
        response: String,
    },
}

/// Asks a sandbox's shim, which has its state in one of `dirs`, for the location of its guest.
///
/// # Errors
/// Returns [`ShimError::NotYet`] until the sandbox has been created.
pub async fn locate(dirs: &[PathBuf], sandbox: &str) -> Result<GuestLocation, ShimError> {
    if !is_valid_id(sandbox) {
        return Err(ShimError::InvalidId(sandbox.to_owned()));
    }

    let mut source = io::Error::from(io::ErrorKind::NotFound);
    for dir in dirs {
        let result = timeout(REQUEST_TIMEOUT, fetch_agent_url(&dir.join(sandbox).join(MONITOR_SOCKET))).await;
        match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(response) => {
                return parse_agent_url(&response).ok_or_else(|| ShimError::UnsupportedUrl {
                    sandbox: sandbox.to_owned(),
                    response: response.chars().take(200).collect(),
                });
            }
            // Try the next directory, and prefer reporting any error other than `NotFound`.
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

    let (status, body) =
        parse_response(&raw).ok_or_else(|| io::Error::other("truncated or malformed HTTP response"))?;
    let text = String::from_utf8_lossy(body).trim().to_owned();
    if status != HTTP_OK {
        // Ends up in the error message, since it cannot parse as a URL.
        return Ok(format!("{status} {text}"));
    }

    // The Rust shim also responds before it has a guest.
    if text.is_empty() || text.starts_with(':') {
        return Err(io::Error::other("shim has no guest yet"));
    }

    Ok(text)
}

/// Returns the status and body of a complete HTTP response.
fn parse_response(raw: &[u8]) -> Option<(u16, &[u8])> {
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head_len) = response.parse(raw).ok()? else { return None };
    let status = response.code?;
    let body = raw.get(head_len..)?;

    let find_header = |name: &str| response.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
    if find_header("transfer-encoding").is_some() {
        return None;
    }

    let Some(length) = find_header("content-length") else { return Some((status, body)) };
    let length: usize = std::str::from_utf8(length.value).ok()?.parse().ok()?;
    if length == body.len() { Some((status, body)) } else { None }
}

/// Parses `vsock://<cid>:<port>` or `hvsock://<path>:<port>`. The port belongs to kata-agent and is ignored.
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
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// Returns whether `text` is a valid sandbox ID, which rules out path traversal.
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
        let hybrid = parse_agent_url(&format!("hvsock://{socket}:1024"));
        assert_eq!(hybrid, Some(GuestLocation::Hybrid { socket: socket.into() }));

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
        assert_eq!(parse_response(&raw[..raw.len() - 3]), None, "truncation could change the port or CID");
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
