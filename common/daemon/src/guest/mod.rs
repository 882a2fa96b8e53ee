//! Connections between a guest and the node, over `AF_VSOCK` or the per-VM Unix sockets of hybrid vsock.
//!
//! A guest is identified by its peer CID or socket path, both assigned by the host, and never by data that it sends.
//!
//! A connected `AF_VSOCK` socket is read, written and shut down with the same syscalls as an `AF_UNIX` one, so both
//! transports are wrapped in a `UnixStream` and callers deal with a single type.

mod connect;
mod hello;
mod hybrid;
mod listen;
mod unknown_guests;
#[cfg(feature = "vsock")]
mod vsock;

use nova_proto::framed::Channel;

use crate::net::unix::UnixStream;
use crate::sys::Socket;

pub use connect::{DialError, GuestAddress, Transport, connect, is_gone, open};
pub use hello::{ReceiveHelloError, receive};
pub use hybrid::WrongPeerError;
pub use listen::{AcceptOutcome, HybridListener};
pub use unknown_guests::UnknownGuests;
#[cfg(feature = "vsock")]
pub use vsock::VsockListener;

/// Kernel buffer size of an `AF_VSOCK` connection, in bytes, equal to one read of the copy loop. With the kernel's
/// default of 256 KiB, 10,000 unread connections could pin 2.5 GiB.
const VSOCK_BUFFER_SIZE: u64 = 64 * 1024;

/// A connected guest socket that is not yet registered with a runtime, so it can be passed to a data-plane thread.
pub type GuestSocket = Socket;

/// A guest connection that has completed its hello.
pub type GuestStream = Channel<UnixStream>;
