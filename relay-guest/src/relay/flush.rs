//! Lets a program in a VM wait until the relay has delivered the app's data, before the VM is destroyed.
//!
//! A client connects to an abstract socket, and receives one byte if all connections have closed in time. The relay
//! keeps its ports, so that no container can take them over. An app that connects only delays its own connections.

use std::io::{self, Read};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener as StdUnixListener, UnixStream as StdUnixStream};

use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::budget::ConnectionBudget;
use super::outbound::ACCEPT_RETRY_DELAY;
use super::router::FLUSH_TIMEOUT;

/// Name of the abstract socket.
const SOCKET: &str = "nova-relay-flush";
const FLUSHED: u8 = 1;

/// The relay's listener for flush requests.
pub(super) struct FlushListener(UnixListener);

/// A client that waits for the result.
pub(super) struct FlushRequest(UnixStream);

/// Asks the relay to flush. Returns whether all connections have closed within [`FLUSH_TIMEOUT`].
pub(crate) fn request() -> io::Result<bool> {
    let mut relay = StdUnixStream::connect_addr(&SocketAddr::from_abstract_name(SOCKET)?)?;

    let mut response = [0];
    let length = relay.read(&mut response)?;
    Ok(length == 1)
}

impl FlushListener {
    pub(super) fn bind() -> io::Result<Self> {
        let listener = StdUnixListener::bind_addr(&SocketAddr::from_abstract_name(SOCKET)?)?;
        listener.set_nonblocking(true)?;
        UnixListener::from_std(listener).map(Self)
    }

    /// Waits for the next request. Cancel safe.
    pub(super) async fn accept(&self) -> FlushRequest {
        loop {
            match self.0.accept().await {
                Ok((client, _)) => return FlushRequest(client),
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            }
        }
    }
}

impl FlushRequest {
    /// Responds once the host has closed all connections. Writing the data to the link is not enough, because the
    /// host's kernel discards unread data when the VM ends.
    pub(super) async fn complete(mut self, budget: &ConnectionBudget) {
        if timeout(FLUSH_TIMEOUT, budget.idle()).await.is_ok() {
            // Fails only if the client has gone.
            let _ = self.0.write_u8(FLUSHED).await;
        }
    }
}
