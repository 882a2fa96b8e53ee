//! Connections between a guest and the node, over `AF_VSOCK`, hybrid vsock or a container's direct link.
//!
//! A guest is identified by its peer CID or socket path, both assigned by the host, and never by data that it sends.
//!
//! A connected `AF_VSOCK` socket is read, written and shut down with the same syscalls as an `AF_UNIX` one, so all
//! transports are wrapped in a `UnixStream` and callers deal with a single type.

mod connect;
mod direct;
mod hello;
mod hybrid;
mod listen;
mod server_uid;
mod unknown_guests;
#[cfg(feature = "vsock")]
mod vsock;

use nova_proto::framed::Channel;

use crate::net::unix::UnixStream;
use crate::sys::Socket;

pub use connect::{DialError, GuestAddress, Transport, connect, is_gone, open};
pub use hello::{ReceiveHelloError, receive};
pub use listen::{AcceptOutcome, PodListener};
pub use server_uid::WrongPeerError;
pub use unknown_guests::UnknownGuests;
#[cfg(feature = "vsock")]
pub use vsock::VsockListener;

/// A connected guest socket that is not yet registered with a runtime, so it can be passed to a data-plane thread.
pub type GuestSocket = Socket;

/// A guest connection that has completed its hello.
pub type GuestStream = Channel<UnixStream>;
