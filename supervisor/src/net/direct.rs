//! The supervisor's own connections to operator-configured services. These never carry workload traffic.

use std::io;
use std::path::Path;

use nova_daemon::net::peer;
use nova_daemon::net::unix::UnixStream;
use nova_model::ssrf_guard::{AddressGuard, DestinationKind};
use tokio::net::TcpStream;

/// Connects to a configured host using the system resolver. The caller must apply a timeout.
pub(crate) async fn connect_tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Connects to a configured host, provided that all of its addresses pass the SSRF guard.
///
/// This excludes loopback and link-local addresses, such as metadata services. Only the checked addresses are dialed.
/// Fails with [`io::ErrorKind::PermissionDenied`] if any address is forbidden.
pub(crate) async fn connect_tcp_guarded(host: &str, port: u16, guard: &AddressGuard) -> io::Result<TcpStream> {
    let addresses: Vec<_> = tokio::net::lookup_host((host.trim_matches(['[', ']']), port)).await?.collect();
    if let Some(forbidden) = addresses.iter().find(|addr| !guard.allows(addr.ip(), DestinationKind::Literal)) {
        let message = format!("{host} resolves to forbidden address {}", forbidden.ip());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }

    let stream = TcpStream::connect(addresses.as_slice()).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Connects to a configured Unix socket. Fails with [`io::ErrorKind::PermissionDenied`] if `uid` is set and the server
/// runs as neither that user nor root.
pub(crate) async fn connect_unix(path: &Path, uid: Option<u32>) -> io::Result<UnixStream> {
    match uid {
        None => UnixStream::connect(path).await,
        Some(uid) => peer::connect(path, uid, "set [credentials] vault_uid if that is the store's user").await,
    }
}
