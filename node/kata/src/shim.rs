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

use nova_daemon::guest::{Address, Transport};
use nova_daemon::unix::UnixStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// Where shims have the folders of their sandboxes: that in Go, and that in Rust. Some releases of the first use both.
pub const FOLDERS: [&str; 2] = ["/run/vc/sbs", "/run/kata"];

/// In the folder of a sandbox.
const SOCKET: &str = "shim-monitor.sock";
/// HTTP/1.0: the answer comes in one piece and ends with the connection.
const QUESTION: &[u8] = b"GET /agent-url HTTP/1.0\r\nHost: shim\r\n\r\n";
/// The status of an answer.
const OK: u16 = 200;
/// A shim answers from memory.
const DEADLINE: Duration = Duration::from_secs(5);
/// Longest answer that is read, in bytes. The true one has a few hundred.
const LONGEST: u64 = 16 * 1024;
/// CIDs below are the hypervisor, this machine and the host.
const FIRST_GUEST: u32 = 3;
/// What fits into a socket address beside its end.
const LONGEST_PATH: usize = 107;

/// Where a guest is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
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

impl Place {
    /// What to dial for a port of the guest.
    #[must_use]
    pub fn port(&self, port: u32) -> Address {
        let transport = match self {
            Self::Vsock { cid } => Transport::Vsock(*cid),
            // Nobody ends one direction alone on such a connection.
            Self::Hybrid { socket } => Transport::Hybrid { socket: socket.clone(), vmm_uid: None, half_close: true },
        };
        Address { transport, port }
    }
}

/// Why nobody knows where a guest is.
#[derive(Debug, thiserror::Error)]
pub enum ShimError {
    /// This can be no sandbox.
    #[error("{0:?} is no id of a sandbox: give the one that the container runtime uses")]
    Id(String),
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
    #[error("the shim of sandbox {sandbox} says {said:?}, which is no place where a guest with vsock can be")]
    Unknown {
        /// Its id.
        sandbox: String,
        /// The beginning of it.
        said: String,
    },
}

/// Asks the shim of a sandbox where its guest is.
///
/// # Errors
/// [`ShimError::NotYet`] until the sandbox is complete.
pub async fn locate(sandbox: &str) -> Result<Place, ShimError> {
    locate_in(&FOLDERS.map(Path::new), sandbox).await
}

/// The same where the shims' folders are elsewhere, as without root.
///
/// # Errors
/// As [`locate`].
pub async fn locate_in(folders: &[&Path], sandbox: &str) -> Result<Place, ShimError> {
    if !is_id(sandbox) {
        return Err(ShimError::Id(sandbox.to_owned()));
    }
    let mut source = io::Error::from(io::ErrorKind::NotFound);
    for folder in folders {
        let asked = timeout(DEADLINE, ask(&folder.join(sandbox).join(SOCKET))).await;
        match asked.unwrap_or_else(|late| Err(late.into())) {
            Ok(said) => {
                let unknown =
                    || ShimError::Unknown { sandbox: sandbox.to_owned(), said: said.chars().take(200).collect() };
                return parse(&said).ok_or_else(unknown);
            }
            // The other folder may have it; what is there and fails says more than what is not.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => source = error,
        }
    }
    Err(ShimError::NotYet { sandbox: sandbox.to_owned(), source })
}

async fn ask(socket: &Path) -> io::Result<String> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(QUESTION).await?;
    let mut answer = Vec::new();
    stream.take(LONGEST).read_to_end(&mut answer).await?;
    let (status, body) = read(&answer).ok_or_else(|| io::Error::other("its answer is not whole, or no HTTP"))?;
    let text = String::from_utf8_lossy(body).trim().to_owned();
    if status != OK {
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
fn read(answer: &[u8]) -> Option<(u16, &[u8])> {
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head) = response.parse(answer).ok()? else { return None };
    let (status, body) = (response.code?, answer.get(head..)?);
    let value = |name: &str| response.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
    if value("transfer-encoding").is_some() {
        return None;
    }
    let Some(length) = value("content-length") else { return Some((status, body)) };
    let length: usize = std::str::from_utf8(length.value).ok()?.parse().ok()?;
    (length == body.len()).then_some((status, body))
}

/// Where `vsock://<cid>:<port>` or `hvsock://<path>:<port>` leads. The port is that of Kata's own agent.
fn parse(url: &str) -> Option<Place> {
    let (scheme, rest) = url.split_once("://")?;
    let (place, port) = rest.rsplit_once(':')?;
    number(port)?;
    match scheme {
        "vsock" => {
            let cid = number(place).filter(|cid| (FIRST_GUEST..u32::MAX).contains(cid))?;
            Some(Place::Vsock { cid })
        }
        "hvsock" => {
            let socket = PathBuf::from(place);
            let is_plain = socket.is_absolute()
                && place.len() <= LONGEST_PATH
                && !place.contains(char::is_control)
                && !socket.components().any(|part| part == Component::ParentDir);
            is_plain.then_some(Place::Hybrid { socket })
        }
        _ => None,
    }
}

fn number(text: &str) -> Option<u32> {
    text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok())?
}

/// One folder's name, and never a way to another.
fn is_id(text: &str) -> bool {
    (1..=128).contains(&text.len())
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_places_of_guests_are_taken() {
        assert_eq!(parse("vsock://2628234330:1024"), Some(Place::Vsock { cid: 2_628_234_330 }));
        let socket = "/run/vc/vm/x/clh.sock";
        assert_eq!(parse(&format!("hvsock://{socket}:1024")), Some(Place::Hybrid { socket: socket.into() }));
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
            assert_eq!(parse(bad), None, "{bad}");
        }
        assert_eq!(parse(&format!("hvsock:///{}:1024", "x".repeat(LONGEST_PATH))), None);
    }

    #[test]
    fn an_answer_that_is_cut_is_none() {
        let answer = b"HTTP/1.0 200 OK\r\nContent-Length: 15\r\n\r\nvsock://55:1024";
        assert_eq!(read(answer), Some((200, &b"vsock://55:1024"[..])));
        assert_eq!(read(&answer[..answer.len() - 3]), None, "another port, or another CID");
        assert_eq!(read(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"), None);
        assert_eq!(read(b"vsock://55:1024"), None);
    }

    #[test]
    fn an_id_leads_to_no_other_folder() {
        assert!(is_id("340b412c97bf1375cdda56bfa8f18c8a") && is_id("a_b.c-1"));
        for bad in ["", ".", "..", "../x", "a/b", "a b", "-x", &"x".repeat(129)] {
            assert!(!is_id(bad), "{bad}");
        }
    }
}
