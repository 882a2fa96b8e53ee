//! The relay's end of the channel over which `nova-init` connects to the sockets in a pod's socket volume.
//!
//! ```text
//! request:   length (1 byte) | file name
//! response:  errno (1 byte), or 0 with the connection attached (SCM_RIGHTS)
//! ```

use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as StdUnixStream;
use std::sync::Arc;

use tokio::net::UnixStream;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::handover::recv_with_fds;
use super::link::BACKLOG_RETRY_DELAY;

/// A channel to the broker, which serves one request at a time.
#[derive(Debug)]
pub(crate) struct BrokerClient(Arc<Mutex<StdUnixStream>>);

impl BrokerClient {
    pub(crate) fn new(channel: StdUnixStream) -> Self {
        Self(Arc::new(Mutex::new(channel)))
    }

    /// Connects to the socket `name`, retrying while its backlog is full. The caller must apply a timeout.
    pub(crate) async fn connect(&self, name: &str) -> io::Result<UnixStream> {
        loop {
            let channel = Arc::clone(&self.0).lock_owned().await;
            let name = name.to_owned();

            // The task completes even if this future is dropped, so the next caller cannot get its response.
            match spawn_blocking(move || request(&channel, &name)).await? {
                Ok(socket) => return UnixStream::from_std(socket.into()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => sleep(BACKLOG_RETRY_DELAY).await,
                Err(error) => return Err(error),
            }
        }
    }
}

fn request(mut channel: &StdUnixStream, name: &str) -> io::Result<OwnedFd> {
    let length = u8::try_from(name.len()).map_err(io::Error::other)?;
    channel.write_all(&[&[length], name.as_bytes()].concat())?;

    let mut errno = [0];
    let mut descriptors = Vec::new();
    rustix::io::retry_on_intr(|| recv_with_fds(channel.as_fd(), &mut errno, &mut descriptors))?;

    match errno {
        [0] => descriptors.pop().ok_or_else(|| io::Error::other("nova-init sent no connection")),
        [errno] => Err(io::Error::from_raw_os_error(errno.into())),
    }
}
