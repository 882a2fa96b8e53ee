//! The socket on which supervisors ask.

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use nova_daemon::sys::{Socket, unix_socket};
use rustix::net::{SocketAddrUnix, SocketType, bind, listen};

/// Questions that wait to be taken up. A supervisor that finds the queue full tries again.
const BACKLOG: i32 = 1024;

/// The bound socket. Dropping it removes the path, if what is there is still ours.
#[derive(Debug)]
pub struct BrokerSocket {
    pub(super) socket: Socket,
    path: PathBuf,
    inode: (u64, u64),
}

impl BrokerSocket {
    /// Listens on `path` with mode 0660 for this group, in place of an earlier broker.
    ///
    /// # Errors
    /// When something else than a socket is there, and those of the kernel.
    pub fn bind(path: &Path, group: Option<u32>) -> io::Result<Self> {
        if fs::symlink_metadata(path).is_ok_and(|meta| !meta.file_type().is_socket()) {
            let message = format!("{} is there and is not a socket; remove it, or choose another path", path.display());
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
        }
        // Bound under another name first: by the time a supervisor finds it, its mode is set and it listens.
        let mut temp_path = path.as_os_str().to_owned();
        temp_path.push(format!(".{}", std::process::id()));
        let temp_path = PathBuf::from(temp_path);
        let _ = fs::remove_file(&temp_path);
        let bound = bind_and_rename(&temp_path, path, group);
        let (socket, inode) = bound.map_err(|error| {
            let _ = fs::remove_file(&temp_path);
            io::Error::new(error.kind(), format!("cannot listen on {}: {error}", path.display()))
        })?;
        Ok(Self { socket: socket.into(), path: path.to_owned(), inode })
    }
}

fn bind_and_rename(temp_path: &Path, path: &Path, group: Option<u32>) -> io::Result<(OwnedFd, (u64, u64))> {
    let socket = unix_socket(SocketType::SEQPACKET)?;
    bind(&socket, &SocketAddrUnix::new(temp_path)?)?;
    lchown(temp_path, None, group)?;
    fs::set_permissions(temp_path, Permissions::from_mode(0o660))?;
    listen(&socket, BACKLOG)?;
    let meta = fs::symlink_metadata(temp_path)?;
    fs::rename(temp_path, path)?;
    Ok((socket, (meta.dev(), meta.ino())))
}

impl Drop for BrokerSocket {
    fn drop(&mut self) {
        if fs::symlink_metadata(&self.path).is_ok_and(|meta| (meta.dev(), meta.ino()) == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}
