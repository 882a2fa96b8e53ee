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
pub(crate) struct Place {
    path: PathBuf,
    inode: (u64, u64),
}

/// Listens on `path`, for root alone. A socket that an earlier driver left is replaced, and nothing else.
pub(crate) fn listen(path: &Path) -> Result<(UnixListener, Place), SocketError> {
    let listen = || {
        if let Some(folder) = path.parent() {
            fs::create_dir_all(folder)?;
        }
        match fs::symlink_metadata(path) {
            Ok(found) if found.file_type().is_socket() => fs::remove_file(path)?,
            Ok(_) => return Err(io::Error::other("something else than a socket is there; move it away")),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        let made = fs::symlink_metadata(path)?;
        Ok((listener, Place { path: path.to_owned(), inode: (made.dev(), made.ino()) }))
    };
    listen().map_err(|source| SocketError { path: path.to_owned(), source })
}

impl Drop for Place {
    fn drop(&mut self) {
        if fs::symlink_metadata(&self.path).is_ok_and(|found| (found.dev(), found.ino()) == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}
