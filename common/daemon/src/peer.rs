//! Who serves a Unix socket.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;

use crate::unix::UnixStream;

/// Connects to `socket`, which root or the user `uid` must serve. `remedy` says what to do about another one.
///
/// # Errors
/// Those of connect(2), and [`io::ErrorKind::PermissionDenied`] when somebody else serves it.
pub async fn connect(socket: &Path, uid: u32, remedy: &str) -> io::Result<UnixStream> {
    let stream = UnixStream::connect(socket).await?;
    let server_uid = stream.peer_cred()?.uid();
    if server_uid != uid && server_uid != 0 {
        let message = format!("{} is served by uid {server_uid}, not by {uid}; {remedy}", socket.display());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }
    Ok(stream)
}

/// The user at the other end of a connected Unix socket of any kind.
///
/// # Errors
/// Those of getsockopt(2).
pub fn uid(socket: &impl AsFd) -> io::Result<u32> {
    Ok(getsockopt(socket, PeerCredentials)?.uid())
}
