//! Peer authentication for Unix sockets, using `SO_PEERCRED`.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;

use super::unix::UnixStream;

/// Connects to `socket` and verifies that it is served by root or `uid`.
///
/// # Errors
/// Returns errors from connect(2), or [`io::ErrorKind::PermissionDenied`] with `remedy` appended if another user serves
/// it.
pub async fn connect(socket: &Path, uid: u32, remedy: &str) -> io::Result<UnixStream> {
    let stream = UnixStream::connect(socket).await?;
    let server_uid = stream.peer_cred()?.uid();
    if server_uid != uid && server_uid != 0 {
        let message = format!("{} is served by uid {server_uid}, not by {uid}; {remedy}", socket.display());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }
    Ok(stream)
}

/// Returns the UID of the peer of a connected Unix socket of any type.
pub fn uid(socket: &impl AsFd) -> io::Result<u32> {
    Ok(getsockopt(socket, PeerCredentials)?.uid())
}
