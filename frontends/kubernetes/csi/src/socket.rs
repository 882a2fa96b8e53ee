//! Unix listeners whose paths are removed on drop.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nova_daemon::net::unix::UnixListener;
use thiserror::Error;

/// An error binding a socket.
#[derive(Debug, Error)]
#[error("cannot listen on {path}", path = .path.display())]
pub(crate) struct SocketError {
    path: PathBuf,
    source: io::Error,
}

/// Unlinks a socket path on drop, unless another driver instance has replaced the socket.
#[derive(Debug)]
pub(crate) struct SocketGuard {
    path: PathBuf,
    inode: (u64, u64),
}

/// Listens on `path` with mode 0600. Replaces a stale socket, but no other kind of file.
pub(crate) fn listen(path: &Path) -> Result<(UnixListener, SocketGuard), SocketError> {
    bind(path).map_err(|source| SocketError { path: path.to_owned(), source })
}

fn bind(path: &Path) -> io::Result<(UnixListener, SocketGuard)> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }

    match fs::symlink_metadata(path) {
        Ok(meta) if meta.file_type().is_socket() => fs::remove_file(path)?,
        Ok(_) => return Err(io::Error::other("path exists and is not a socket; remove it")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }

    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    let meta = fs::symlink_metadata(path)?;
    Ok((listener, SocketGuard::new(path, &meta)))
}

impl SocketGuard {
    pub(crate) fn new(path: &Path, meta: &Metadata) -> Self {
        Self { path: path.to_owned(), inode: (meta.dev(), meta.ino()) }
    }
}

impl Drop for SocketGuard {
    fn drop(&mut self) {
        if fs::symlink_metadata(&self.path).is_ok_and(|meta| (meta.dev(), meta.ino()) == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}
