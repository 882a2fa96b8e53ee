//! Host-to-guest connections: connects the transport, sends the hello and reads the status byte.

use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use nix::sys::socket::{self as sockets, AddressFamily, SockFlag, SockType, VsockAddr};
use nova_proto::frame::Framing;
use nova_proto::framed::Channel;
use nova_proto::hello::{Hello, HelloKind, HelloStatus};
use nova_proto::ids::BootToken;
use nova_proto::link::MIN_GUEST_PORT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::hybrid::{self, FirstSender};
use super::server_uid::WrongPeerError;
use super::{GuestStream, direct};
use crate::net::unix::UnixStream;
use crate::sys;

/// Timeout for establishing the transport connection to the relay.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for the relay's status byte. The relay itself waits up to 20 s for the app to accept.
const STATUS_TIMEOUT: Duration = Duration::from_secs(25);

/// Delay between attempts while the process is out of descriptors or memory, or the guest's backlog is full. These
/// conditions are usually brief, and the client's connection has already been accepted.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The delay doubles up to this value on a direct link, where the guest can keep its backlog full to waste our CPU time.
const MAX_DIRECT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The address of a guest's relay.
#[derive(Debug, Clone)]
pub struct GuestAddress {
    /// The transport that reaches the guest.
    pub transport: Transport,
    /// The relay's vsock port.
    pub port: u32,
}

/// The transport that reaches a guest.
#[derive(Debug, Clone)]
pub enum Transport {
    /// `AF_VSOCK`.
    Vsock {
        /// The guest's CID.
        cid: u32,
        /// Whether both sides use record framing. Without it, a reset looks like a clean close.
        framed: bool,
    },
    /// Hybrid vsock, through the Unix socket of the VMM's muxer.
    Hybrid {
        /// Path of the muxer's socket.
        socket: PathBuf,
        /// The user that must serve the socket. `None` is safe only if the VMM cannot replace `socket` with a symlink.
        vmm_uid: Option<u32>,
        /// Whether the muxer propagates half-close. If not, both sides use record framing.
        half_close: bool,
    },
    /// The Unix sockets that a container's own processes listen on.
    Direct {
        /// The pod's directory.
        dir: PathBuf,
        /// The user that must serve the socket, if it is known.
        server_uid: Option<u32>,
        /// Whether both sides use record framing. Without it, a reset looks like a clean close.
        framed: bool,
    },
}

/// An error opening a connection to a guest.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The transport failed.
    #[error("failed to connect to the guest's relay")]
    Transport(#[source] io::Error),
    /// Another user than the VMM or the relay serves the guest's socket.
    #[error("failed to connect to the guest's relay")]
    WrongPeer(#[source] WrongPeerError),
    /// The relay responded with a status other than `Ok`.
    #[error("relay responded with {0:?}")]
    Status(HelloStatus),
    /// The connection or the status byte timed out.
    #[error("timed out waiting for the guest")]
    Timeout,
}

/// Opens a `kind` connection to `target` in the guest that was booted with `token`.
///
/// # Errors
/// Returns a [`DialError`] after at most 33 seconds.
pub async fn open(
    address: &GuestAddress,
    token: BootToken,
    kind: HelloKind,
    target: String,
) -> Result<GuestStream, DialError> {
    let stream = timeout(CONNECT_TIMEOUT, connect_with_retry(address)).await.unwrap_or(Err(DialError::Timeout))?;
    let framed = match address.transport {
        Transport::Vsock { framed, .. } | Transport::Direct { framed, .. } => framed,
        Transport::Hybrid { half_close, .. } => !half_close,
    };
    let hello = Hello { kind, framing: Framing::records_if(framed), token: token.0, target };
    timeout(STATUS_TIMEOUT, handshake(stream, &hello)).await.unwrap_or(Err(DialError::Timeout))
}

/// Returns `true` if no guest exists at `address`: its socket is missing or has no listener, or no VM has the CID.
///
/// An unresponsive VM still counts as present.
pub async fn is_gone(address: &GuestAddress) -> bool {
    use nix::libc::{ECONNREFUSED, ENODEV, ENOENT};
    let gone_errnos: &[i32] = match address.transport {
        Transport::Vsock { .. } => &[ENODEV],
        Transport::Hybrid { .. } | Transport::Direct { .. } => &[ECONNREFUSED, ENOENT],
    };
    let connected = connect_transport(address, FirstSender::Host).await;
    connected.err().and_then(|error| error.raw_os_error()).is_some_and(|code| gone_errnos.contains(&code))
}

async fn connect_with_retry(address: &GuestAddress) -> Result<UnixStream, DialError> {
    let mut delay = RETRY_DELAY;
    loop {
        match connect_transport(address, FirstSender::Host).await {
            Err(error) if sys::is_resource_exhausted(&error) => tokio::time::sleep(delay).await,
            Err(error) => return Err(error.downcast().map_or_else(DialError::Transport, DialError::WrongPeer)),
            Ok(stream) => return Ok(stream),
        }

        if matches!(address.transport, Transport::Direct { .. }) {
            delay = (delay * 2).min(MAX_DIRECT_RETRY_DELAY);
        }
    }
}

async fn handshake(mut stream: UnixStream, hello: &Hello) -> Result<GuestStream, DialError> {
    let bytes = hello.encode().map_err(|error| DialError::Transport(io::Error::other(error)))?;
    stream.write_all(&bytes).await.map_err(DialError::Transport)?;

    let status = stream.read_u8().await.map_err(DialError::Transport)?;
    match HelloStatus::from_byte(status) {
        Some(HelloStatus::Ok) => Ok(Channel::new(stream, hello.framing)),
        Some(HelloStatus::OkPadded) if hello.framing == Framing::Records => Ok(Channel::new(stream, Framing::Padded)),
        Some(status) => Err(DialError::Status(status)),
        None => Err(DialError::Transport(io::Error::new(io::ErrorKind::InvalidData, "unknown status byte"))),
    }
}

/// Connects to a guest port without sending a hello. The caller should apply a timeout.
///
/// # Errors
/// Fails if the connection cannot be established, or if the port is reserved for the VM's own agents.
pub async fn connect(address: &GuestAddress) -> io::Result<UnixStream> {
    connect_transport(address, FirstSender::Either).await
}

async fn connect_transport(address: &GuestAddress, first: FirstSender) -> io::Result<UnixStream> {
    if address.port < MIN_GUEST_PORT {
        let message = "guest ports below 15000 belong to the VM's own agents";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    match &address.transport {
        Transport::Vsock { cid, .. } => connect_vsock(*cid, address.port).await,
        Transport::Hybrid { socket, vmm_uid, .. } => hybrid::connect(socket, *vmm_uid, address.port, first).await,
        Transport::Direct { dir, server_uid, .. } => direct::connect(dir, *server_uid, address.port).await,
    }
}

async fn connect_vsock(cid: u32, port: u32) -> io::Result<UnixStream> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let socket = sockets::socket(AddressFamily::Vsock, SockType::Stream, flags, None)?;
    nova_linux::sys::vsock::shrink_buffer(&socket)?;

    match sockets::connect(socket.as_raw_fd(), &VsockAddr::new(cid, port)) {
        Ok(()) | Err(nix::errno::Errno::EINPROGRESS) => {}
        Err(error) => return Err(error.into()),
    }

    let socket = sys::register(socket)?;
    socket.writable().await?.clear_ready();

    if let code @ 1.. = sockets::getsockopt(socket.get_ref(), sockets::sockopt::SocketError)? {
        return Err(io::Error::from_raw_os_error(code));
    }

    UnixStream::new(socket.into_inner().into())
}
