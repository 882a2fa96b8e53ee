//! Opens a connection to something in a guest: transport, hello, status byte.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::socket::{self as sockets, AddressFamily, SockFlag, SockType, VsockAddr};
use nova_proto::framed::Channel;
use nova_proto::hello::{Hello, HelloKind, HelloStatus};
use nova_proto::ids::BootToken;
use nova_proto::link::MIN_GUEST_PORT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::{GuestStream, hybrid};
use crate::sys;
use crate::unix::UnixStream;

/// How long it may take to reach the relay.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// How long the relay may take to answer. It gives the app 20 s to accept.
const STATUS_TIMEOUT: Duration = Duration::from_secs(25);

/// Pause between two tries while the process has no descriptor or memory for a connection, or the muxer's queue is
/// full. Either may be over in a moment, and the caller has its connection already.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Where a guest's relay is.
#[derive(Debug, Clone)]
pub struct GuestAddress {
    /// How the guest is reached.
    pub transport: Transport,
    /// Port of its relay.
    pub port: u32,
}

/// How a guest is reached.
#[derive(Debug, Clone)]
pub enum Transport {
    /// AF_VSOCK, by its CID.
    Vsock(u32),
    /// The Unix socket of its muxer.
    Hybrid {
        /// Where it is.
        socket: PathBuf,
        /// The user that must serve the socket. `None` is safe only if the VMM cannot replace `socket` with a symlink.
        vmm_uid: Option<u32>,
        /// Whether the muxer carries the end of one direction; without, both sides frame what they send.
        half_close: bool,
    },
}

/// Why a guest connection could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The relay cannot be reached.
    #[error("the guest's relay cannot be reached")]
    Transport(#[source] io::Error),
    /// The relay answered that the app does not take the connection.
    #[error("the relay answered {0:?}")]
    Status(HelloStatus),
    /// No answer in time.
    #[error("the guest did not answer in time")]
    Timeout,
}

/// Opens a connection to `target`, of this kind, in the guest that was booted with `token`.
///
/// # Errors
/// [`DialError`], after at most 33 seconds.
pub async fn open(address: &GuestAddress, token: BootToken, kind: HelloKind, target: String) -> Result<GuestStream, DialError> {
    let stream = timeout(CONNECT_TIMEOUT, connect_with_retry(address)).await.unwrap_or(Err(DialError::Timeout))?;
    let framed = matches!(address.transport, Transport::Hybrid { half_close: false, .. });
    let hello = Hello { kind, framed, token: token.0, target };
    timeout(STATUS_TIMEOUT, handshake(stream, &hello)).await.unwrap_or(Err(DialError::Timeout))
}

/// Whether no guest is behind an address: the VMM's socket is not there or nobody listens on it, or no VM has the CID.
/// A VM that does not answer is there.
pub async fn is_gone(address: &GuestAddress) -> bool {
    use nix::libc::{ECONNREFUSED, ENODEV, ENOENT};
    let gone_errnos: &[i32] = match address.transport {
        Transport::Vsock(_) => &[ENODEV],
        Transport::Hybrid { .. } => &[ECONNREFUSED, ENOENT],
    };
    connect(address).await.err().and_then(|error| error.raw_os_error()).is_some_and(|code| gone_errnos.contains(&code))
}

async fn connect_with_retry(address: &GuestAddress) -> Result<UnixStream, DialError> {
    loop {
        match connect(address).await {
            Err(error) if sys::is_resource_exhausted(&error) => tokio::time::sleep(RETRY_DELAY).await,
            result => return result.map_err(DialError::Transport),
        }
    }
}

async fn handshake(mut stream: UnixStream, hello: &Hello) -> Result<GuestStream, DialError> {
    let bytes = hello.encode().map_err(|error| DialError::Transport(io::Error::other(error)))?;
    stream.write_all(&bytes).await.map_err(DialError::Transport)?;
    let status = stream.read_u8().await.map_err(DialError::Transport)?;
    match HelloStatus::from_byte(status) {
        Some(HelloStatus::Ok) => Ok(Channel::new(stream, hello.framed)),
        Some(status) => Err(DialError::Status(status)),
        None => Err(DialError::Transport(io::Error::new(io::ErrorKind::InvalidData, "unknown status byte"))),
    }
}

/// Connects to a port of a guest on which no relay listens, so nothing is said on it yet. The caller sets a deadline.
///
/// # Errors
/// When nobody is there, or the port belongs to the VM's own agents.
pub async fn connect(address: &GuestAddress) -> io::Result<UnixStream> {
    if address.port < MIN_GUEST_PORT {
        let message = "guest ports below 15000 belong to the VM's own agents";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    match &address.transport {
        Transport::Vsock(cid) => connect_vsock(*cid, address.port).await,
        Transport::Hybrid { socket, vmm_uid, .. } => hybrid::connect(socket, *vmm_uid, address.port).await,
    }
}

async fn connect_vsock(cid: u32, port: u32) -> io::Result<UnixStream> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let socket = sockets::socket(AddressFamily::Vsock, SockType::Stream, flags, None)?;
    sys::set_vsock_buffer_size(&socket, super::VSOCK_BUFFER_SIZE)?;
    match sockets::connect(socket.as_raw_fd(), &VsockAddr::new(cid, port)) {
        Ok(()) | Err(nix::errno::Errno::EINPROGRESS) => {}
        Err(error) => return Err(error.into()),
    }
    let socket = sys::register(socket)?;
    socket.writable().await?.clear_ready();
    if let code @ 1.. = sockets::getsockopt(socket.get_ref(), sockets::sockopt::SocketError)? {
        return Err(io::Error::from_raw_os_error(code));
    }
    let socket: OwnedFd = socket.into_inner();
    UnixStream::new(socket.into())
}
