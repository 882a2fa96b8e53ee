//! Creates the guest's egress sockets in a root-owned directory, so that neither the app nor the relay can replace
//! them.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use nix::sys::socket::{Backlog, listen};
use nova_linux::files::{create_world_readable, remove_if_exists};
use nova_proto::guest::GuestConfig;

use super::config::are_nested;
use crate::relay::link::BACKLOG;

/// World-readable, but writable only by root.
const DIR_MODE: u32 = 0o755;
/// Any process in the guest may connect. The supervisor authorizes the destinations.
const SOCKET_MODE: u32 = 0o666;

/// An error creating an egress socket.
#[derive(Debug, thiserror::Error)]
#[error("failed to create egress socket {path}: {source}", path = .path.display())]
pub struct SocketError {
    /// Path of the socket or its directory.
    pub path: PathBuf,
    pub source: io::Error,
}

/// Binds all egress sockets in configuration order. Connections queue until the relay accepts them.
pub(crate) fn bind_all(config: &GuestConfig) -> Result<Vec<UnixListener>, SocketError> {
    let Some(dir) = &config.egress_dir else { return Ok(Vec::new()) };
    let socket_error = |path: &Path| {
        let path = path.to_owned();
        move |source| SocketError { path, source }
    };

    create_world_readable(dir)
        .and_then(|()| fs::set_permissions(dir, Permissions::from_mode(DIR_MODE)))
        .map_err(socket_error(dir))?;

    // Validation compared the paths lexically, but symlinks can still nest them.
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    if are_nested(&resolve(dir), &resolve(&config.relay.socket_dir)) {
        let message = "a symlink nests it with socket_dir, which the app owns";
        return Err(socket_error(dir)(io::Error::other(message)));
    }

    let bind = |name: &str| {
        let path = dir.join(name);
        bind(&path).map_err(socket_error(&path))
    };
    config.egress_sockets().iter().map(|socket| bind(&socket.name)).collect()
}

fn bind(path: &Path) -> io::Result<UnixListener> {
    remove_if_exists(path)?;
    let socket = UnixListener::bind(path)?;
    // The standard library's backlog of 128 fills in one burst.
    listen(&socket, Backlog::new(BACKLOG)?)?;
    fs::set_permissions(path, Permissions::from_mode(SOCKET_MODE))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::init::config::tests::sample;
    use crate::init::config::validate;

    #[test]
    fn rejects_symlink_into_socket_dir() {
        let dir = tempfile::tempdir().unwrap();
        let app = dir.path().join("app");
        let link = dir.path().join("link");
        fs::create_dir(&app).unwrap();
        std::os::unix::fs::symlink(&app, &link).unwrap();
        let mut config = GuestConfig { egress_dir: Some(link.join("egress")), ..sample() };
        config.relay.socket_dir = app;
        assert_eq!(validate(&config), Ok(()), "the paths are lexically disjoint");

        let error = bind_all(&config).unwrap_err().to_string();
        assert!(error.contains("socket_dir"), "{error}");

        let disjoint = GuestConfig { egress_dir: Some(dir.path().join("egress")), ..config };
        assert_eq!(bind_all(&disjoint).unwrap().len(), disjoint.egress_sockets().len());
    }
}
