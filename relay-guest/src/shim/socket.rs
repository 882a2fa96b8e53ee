//! The socket between `exec` and `forward`: in the abstract namespace, so that containers of the guest reach it without a mount.
//! Both speak the messages of [`nova_proto::syscalls`]; the listener's descriptor rides on one byte, and one byte confirms it.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;

use nova_proto::syscalls::{HEADER_LEN, parse_header};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Its name, unless told otherwise.
pub const DEFAULT_SOCKET: &str = "@nova-shim";
/// The byte that confirms.
pub(super) const ACK: u8 = 1;

/// The address of a name, which may begin with `@`, as tools write abstract sockets.
///
/// # Errors
/// When it is too long.
pub fn abstract_address(name: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name.strip_prefix('@').unwrap_or(name))
}

/// The next message, without its length in front. The caller sets a deadline.
pub(super) async fn read_message(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut head = [0; HEADER_LEN];
    reader.read_exact(&mut head).await?;
    let mut message = vec![0; parse_header(head).map_err(io::Error::other)?];
    reader.read_exact(&mut message).await?;
    Ok(message)
}
