//! Host addresses that users choose.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

use anyhow::anyhow;

/// Listens on a host address that the user chose.
pub fn listen(addr: SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(addr).map_err(|error| {
        let remedy = match error.kind() {
            ErrorKind::PermissionDenied => "use a host port from 1024 up",
            ErrorKind::AddrInUse => "stop the program that uses it, or choose another host port",
            _ => "use an address of this host",
        };
        anyhow!("failed to listen on {addr}: {error}; {remedy}")
    })
}
