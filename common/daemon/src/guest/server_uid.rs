//! Checks the user that serves a guest's Unix socket, before anything is sent to it.

use std::io;

use crate::net::unix::UnixStream;

/// The guest's socket is served by another user than its VMM or relay.
#[derive(Debug, thiserror::Error)]
#[error("the guest's socket is served by uid {server_uid}, not by {expected}; check vmm_uid or relay_uid")]
pub struct WrongPeerError {
    server_uid: u32,
    expected: u32,
}

/// Fails with a [`WrongPeerError`] unless the user `expected` serves the socket.
pub(super) fn check_server(stream: &UnixStream, expected: Option<u32>) -> io::Result<()> {
    let Some(expected) = expected else { return Ok(()) };

    let server_uid = stream.peer_cred()?.uid();
    if server_uid != expected {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, WrongPeerError { server_uid, expected }));
    }
    Ok(())
}
