//! The socket between `nova-shim exec` and `nova-shim forward`. It is in the abstract namespace, so that the guest's
//! containers can reach it without a mount.
//!
//! It carries [`nova_proto::syscalls`] messages. The seccomp listener is then passed with `SCM_RIGHTS` on a single
//! byte, and acknowledged with another. In a pod, the start request and its response are each followed by the sender's
//! secret from the container's [ticket](nova_proto::syscalls::ticket).

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;

use nova_proto::syscalls::{HEADER_LEN, parse_header};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Default socket name.
pub const DEFAULT_SOCKET: &str = "@nova-shim";
/// The ID of a start request that only reads the plan. No listener follows it.
pub(super) const QUERY_ID: u64 = u64::MAX;
/// The byte that carries and acknowledges the seccomp listener.
pub(super) const ACK: u8 = 1;

/// Returns the abstract socket address for `name`, ignoring the conventional leading `@`.
pub fn abstract_address(name: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name.strip_prefix('@').unwrap_or(name))
}

/// Reads one length-prefixed message and returns its body. The caller must apply a timeout.
pub(super) async fn read_message(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut head = [0; HEADER_LEN];
    reader.read_exact(&mut head).await?;
    let mut message = vec![0; parse_header(head).map_err(io::Error::other)?];
    reader.read_exact(&mut message).await?;
    Ok(message)
}
