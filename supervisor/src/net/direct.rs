//! Connections that the supervisor makes for itself, to services of its operator. No workload's bytes take this way.

use std::io;
use std::path::Path;

use nova_daemon::peer;
use nova_daemon::unix::UnixStream;
use tokio::net::TcpStream;

use super::ssrf_guard::{AddressGuard, DestinationKind};

/// Connects to a host that the configuration names.
///
/// # Errors
/// Those of the system's resolver and of connect(2). The caller sets the deadline.
pub async fn connect_tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Connects to a host that the configuration names, if every address of it is one that may be asked: neither loopback nor
/// link-local, where metadata services are. The address that was checked is the one that is dialled.
///
/// # Errors
/// Those of [`tcp`]; [`io::ErrorKind::PermissionDenied`] when one address is forbidden.
pub async fn connect_tcp_guarded(host: &str, port: u16, guard: &AddressGuard) -> io::Result<TcpStream> {
    let addresses: Vec<_> = tokio::net::lookup_host((host.trim_matches(['[', ']']), port)).await?.collect();
    if let Some(forbidden) = addresses.iter().find(|addr| !guard.allows(addr.ip(), DestinationKind::Literal)) {
        let message = format!("{host} leads to {}, which may not be asked", forbidden.ip());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }
    let stream = TcpStream::connect(addresses.as_slice()).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Connects to a Unix socket that the configuration names. With `uid`, nobody but this user and root may serve it.
///
/// # Errors
/// Those of connect(2); [`io::ErrorKind::PermissionDenied`] when somebody else serves it.
pub async fn connect_unix(path: &Path, uid: Option<u32>) -> io::Result<UnixStream> {
    match uid {
        None => UnixStream::connect(path).await,
        Some(uid) => peer::connect(path, uid, "set [credentials] vault_uid if that is the store's user").await,
    }
}
