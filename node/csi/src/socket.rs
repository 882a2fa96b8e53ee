//! Sockets at known places, and their removal.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nova_daemon::unix::UnixListener;
use thiserror::Error;

/// Why there is no socket.
#[derive(Debug, Error)]
#[error("cannot listen on {path}", path = .path.display())]
pub(crate) struct SocketError {
    path: PathBuf,
    #[source]
    source: io::Error,
}

/// The path of a socket. Dropping it removes the path, unless another driver's socket is there by then.
pub(crate) struct SocketGuard {
    path: PathBuf,
    inode: (u64, u64),
}

/// Listens on `path`, for root alone. A socket that an earlier driver left is replaced, and nothing else.
pub(crate) fn listen(path: &Path) -> Result<(UnixListener, SocketGuard), SocketError> {
    let bind = || {
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        match fs::symlink_metadata(path) {
            Ok(meta) if meta.file_type().is_socket() => fs::remove_file(path)?,
            Ok(_) => return Err(io::Error::other("something else than a socket is there; move it away")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        let meta = fs::symlink_metadata(path)?;
        Ok((listener, SocketGuard { path: path.to_owned(), inode: (meta.dev(), meta.ino()) }))
    };
    bind().map_err(|source| SocketError { path: path.to_owned(), source })
}

impl Drop for SocketGuard {
    fn drop(&mut self) {
        if fs::symlink_metadata(&self.path).is_ok_and(|meta| (meta.dev(), meta.ino()) == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}
