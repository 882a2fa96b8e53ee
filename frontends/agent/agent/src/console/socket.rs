//! The monitor's socket for clients.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nova_daemon::net::unix::{UnixListener, UnixStream};

const SOCKET: &str = "console.sock";
const NEW_SOCKET: &str = "console.sock.new";

/// Connects to the monitor of the container whose directory is `dir`.
///
/// # Errors
/// Returns `NotFound` or `ConnectionRefused` if no monitor is running.
pub async fn connect(dir: &Path) -> io::Result<UnixStream> {
    let dir = File::open(dir)?;
    UnixStream::connect(short_path(&dir, SOCKET)).await
}

/// Returns the path of that monitor's socket.
pub fn socket_path(dir: &Path) -> PathBuf {
    dir.join(SOCKET)
}

/// Replaces the socket of an earlier boot. Clients only ever see a listening socket with mode 0600.
pub(super) fn listen(dir: &Path) -> io::Result<UnixListener> {
    let dir = File::open(dir)?;
    let path = short_path(&dir, NEW_SOCKET);
    let _ = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    fs::rename(&path, short_path(&dir, SOCKET))?;
    Ok(listener)
}

/// Returns a path that fits in `sun_path`, however long the directory's own path is.
fn short_path(dir: &File, name: &str) -> PathBuf {
    format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()).into()
}
