//! The admin socket's listener: path safety checks, client authorization, and cleanup on exit.

use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::{fs, io};

use thiserror::Error;

use crate::files::{self, parent_dir};
use crate::net::unix::{self, UnixListener};
use crate::sys::Socket;

/// An error binding the admin socket.
#[derive(Debug, Error)]
pub enum AdminSocketError {
    /// The directory does not exist or is not writable.
    #[error("cannot use {path}, the directory of admin.socket; create it for this daemon's user with mode 0750", path = path.display())]
    Directory {
        /// The socket's parent directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Other users could replace the socket with their own.
    #[error("{path}, the directory of admin.socket, can be changed by others ({reason}); use one that belongs to \
         root or this daemon's user, mode 0750", path = path.display())]
    UnsafeDir {
        /// The socket's parent directory.
        path: PathBuf,
        /// The unsafe type, ownership or permission.
        reason: String,
    },
    /// The path exists and is not a socket owned by this user.
    #[error("{path} already exists and {reason}; remove it if it is not needed, or choose another admin.socket", path = path.display())]
    Occupied {
        /// The configured socket path.
        path: PathBuf,
        /// A description of the existing file.
        reason: String,
    },
    /// Another daemon is listening on the path.
    #[error("another daemon is already listening on {path}; stop it, or choose another admin.socket", path = .0.display())]
    InUse(PathBuf),
    /// A system call failed.
    #[error("cannot open the socket {path}", path = path.display())]
    Bind {
        /// The configured socket path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// A bound admin socket. Dropping it unlinks the path, unless the socket has been replaced.
#[derive(Debug)]
pub struct AdminSocket {
    listener: Socket,
    path: PathBuf,
    inode: (u64, u64),
}

impl AdminSocket {
    /// Binds `path` with mode 0600, replacing a stale socket.
    ///
    /// # Errors
    /// Fails if the directory is unsafe, or if the path belongs to another user or a running daemon.
    pub fn bind(path: &Path) -> Result<Self, AdminSocketError> {
        let dir = parent_dir(path);
        check_dir(dir)?;
        remove_stale(path)?;
        let to_error = |source| AdminSocketError::Bind { path: path.to_owned(), source };

        // Bind under a temporary name and rename, so that clients only ever see a listening socket with the right mode.
        let temp_path = dir.join(format!(".{}", std::process::id()));
        let _ = fs::remove_file(&temp_path);
        let listener = unix::listen(&temp_path).map_err(to_error)?;

        let renamed = fs::set_permissions(&temp_path, fs::Permissions::from_mode(0o600))
            .and_then(|()| fs::symlink_metadata(&temp_path))
            .and_then(|meta| fs::rename(&temp_path, path).map(|()| (meta.dev(), meta.ino())));
        let inode = renamed.map_err(|error| {
            let _ = fs::remove_file(&temp_path);
            to_error(error)
        })?;
        Ok(Self { listener, path: path.to_owned(), inode })
    }

    /// Checks without side effects that [`Self::bind`] would succeed if no other daemon were using `path`.
    ///
    /// # Errors
    /// Fails if the directory is unsafe, or if the path exists and is not a socket owned by this user.
    pub fn check(path: &Path) -> Result<(), AdminSocketError> {
        check_dir(parent_dir(path))?;
        own_socket_exists(path).map(drop)
    }

    /// Returns the path that the socket is bound to.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Duplicates the socket and registers it with the current runtime.
    pub(super) fn listener(&self) -> io::Result<UnixListener> {
        UnixListener::new(self.listener.as_fd().try_clone_to_owned()?.into())
    }
}

impl Drop for AdminSocket {
    fn drop(&mut self) {
        let is_ours = fs::symlink_metadata(&self.path).is_ok_and(|meta| (meta.dev(), meta.ino()) == self.inode);
        if is_ours {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Returns `true` if `uid` is root or the daemon's own user.
pub(super) fn is_authorized(uid: u32, daemon_uid: u32) -> bool {
    uid == 0 || uid == daemon_uid
}

pub(super) fn own_uid() -> u32 {
    nix::unistd::geteuid().as_raw()
}

fn check_dir(dir: &Path) -> Result<(), AdminSocketError> {
    let to_error = |source| AdminSocketError::Directory { path: dir.to_owned(), source };
    let meta = fs::metadata(dir).map_err(to_error)?;
    let reason = if !meta.is_dir() {
        Some("it is not a directory".to_owned())
    } else if meta.uid() != 0 && meta.uid() != own_uid() {
        Some(format!("it belongs to uid {}", meta.uid()))
    } else if meta.mode() & 0o002 != 0 {
        Some(format!("its mode is {:o}", meta.mode() & 0o7777))
    } else if meta.mode() & 0o020 != 0 && meta.gid() != 0 && meta.gid() != nix::unistd::getegid().as_raw() {
        Some(format!("group {} may write to it", meta.gid()))
    } else {
        None
    };

    match reason {
        Some(reason) => Err(AdminSocketError::UnsafeDir { path: dir.to_owned(), reason }),
        None => files::check_writable(dir).map_err(to_error),
    }
}

/// Removes a stale socket left by a killed daemon. Never removes anything else.
fn remove_stale(path: &Path) -> Result<(), AdminSocketError> {
    if !own_socket_exists(path)? {
        return Ok(());
    }
    match UnixStream::connect(path) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            fs::remove_file(path).map_err(|source| AdminSocketError::Bind { path: path.to_owned(), source })
        }
        _ => Err(AdminSocketError::InUse(path.to_owned())),
    }
}

/// Returns `true` if `path` is a socket owned by this user, `false` if it does not exist, and an error otherwise.
fn own_socket_exists(path: &Path) -> Result<bool, AdminSocketError> {
    let occupied = |reason: &str| AdminSocketError::Occupied { path: path.to_owned(), reason: reason.to_owned() };
    let meta = match fs::symlink_metadata(path) {
        Ok(meta) => meta,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(source) => return Err(AdminSocketError::Bind { path: path.to_owned(), source }),
    };

    if !meta.file_type().is_socket() {
        return Err(occupied("is not a socket"));
    }
    if meta.uid() != own_uid() {
        return Err(occupied(&format!("belongs to uid {}", meta.uid())));
    }

    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn authorizes_only_root_and_owner() {
        assert!(!is_authorized(1000, 64_000));
        assert!(!is_authorized(64_000, 0), "a daemon running as root must reject other users");
        assert!(is_authorized(0, 64_000) && is_authorized(64_000, 64_000));
    }
}
