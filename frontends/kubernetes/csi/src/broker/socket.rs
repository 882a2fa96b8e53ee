//! The broker's listening socket.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use nova_daemon::sys::{Socket, unix_socket};
use rustix::net::{SocketAddrUnix, SocketType, bind, listen};

use crate::socket::SocketGuard;

/// Listen backlog. A supervisor retries if it is full.
const BACKLOG: i32 = 1024;

/// The bound broker socket. Dropping it unlinks the path unless the socket has been replaced.
#[derive(Debug)]
pub struct BrokerSocket {
    /// Declared first, so that the path is unlinked before the socket closes.
    _guard: SocketGuard,
    pub(super) socket: Socket,
}

impl BrokerSocket {
    /// Listens on `path` with mode 0660 and the given group, replacing an earlier broker's socket.
    ///
    /// # Errors
    /// Fails if `path` exists and is not a socket, or if binding fails.
    pub fn bind(path: &Path, group: Option<u32>) -> io::Result<Self> {
        if fs::symlink_metadata(path).is_ok_and(|meta| !meta.file_type().is_socket()) {
            let message = format!("{} exists and is not a socket; remove it, or choose another path", path.display());
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
        }

        // Bind under a temporary name, so that supervisors only ever see a listening socket with the right mode.
        let mut temp_path = path.as_os_str().to_owned();
        temp_path.push(format!(".{}", std::process::id()));
        let temp_path = PathBuf::from(temp_path);
        let _ = fs::remove_file(&temp_path);

        bind_and_rename(&temp_path, path, group).map_err(|error| {
            let _ = fs::remove_file(&temp_path);
            io::Error::new(error.kind(), format!("cannot listen on {}: {error}", path.display()))
        })
    }
}

fn bind_and_rename(temp_path: &Path, path: &Path, group: Option<u32>) -> io::Result<BrokerSocket> {
    let socket = unix_socket(SocketType::SEQPACKET)?;
    bind(&socket, &SocketAddrUnix::new(temp_path)?)?;
    lchown(temp_path, None, group)?;
    fs::set_permissions(temp_path, Permissions::from_mode(0o660))?;
    listen(&socket, BACKLOG)?;
    let meta = fs::symlink_metadata(temp_path)?;
    fs::rename(temp_path, path)?;
    Ok(BrokerSocket { _guard: SocketGuard::new(path, &meta), socket: socket.into() })
}
