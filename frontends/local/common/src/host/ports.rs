//! Host addresses that users choose.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener};

/// A host address is unavailable.
#[derive(Debug, thiserror::Error)]
#[error("failed to listen on {addr}: {cause}; {}", remedy(.cause))]
pub struct ListenError {
    addr: SocketAddr,
    cause: io::Error,
}

/// Listens on a host address that the user chose.
pub fn listen(addr: SocketAddr) -> Result<TcpListener, ListenError> {
    TcpListener::bind(addr).map_err(|cause| ListenError { addr, cause })
}

fn remedy(cause: &io::Error) -> &'static str {
    match cause.kind() {
        ErrorKind::PermissionDenied => "use a host port from 1024 up",
        ErrorKind::AddrInUse => "stop the program that uses it, or choose another host port",
        _ => "use an address of this host",
    }
}
