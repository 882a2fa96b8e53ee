//! Accepts connections on a listener that the broker shares among supervisor instances.

use std::io;
use std::path::Path;
use std::time::Duration;

use nova_proto::broker::BrokerRequest;
use rustix::fs::fstat;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::{BrokerClientError, request_socket};
use crate::error_chain::format_error_chain;
use crate::net::unix::UnixListener;
use crate::sys::Socket;

/// Interval between checks for a replaced listener. It changes when the broker restarts or the app removes the socket.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Runs `accept` on the listener identified by `request`, and again whenever the broker replaces that listener.
///
/// While the broker is unavailable, the last listener stays in use. Dropping the future aborts all `accept` tasks.
pub async fn serve_brokered_listener<A>(broker: &Path, request: &BrokerRequest, accept: impl Fn(UnixListener) -> A)
where
    A: Future<Output = ()> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    let mut current: Option<(u64, AbortHandle)> = None;

    let mut previous: Option<AbortHandle> = None;
    let mut is_failing = false;
    loop {
        // The previous listener has had one interval to drain its backlog.
        if let Some(previous) = previous.take() {
            previous.abort();
        }

        while tasks.try_join_next().is_some() {}
        match request_listener(broker, request).await {
            Ok((inode, socket)) => {
                is_failing = false;
                if current.as_ref().is_none_or(|(current_inode, _)| *current_inode != inode) {
                    previous = current.replace((inode, tasks.spawn(accept(socket)))).map(|(_, task)| task);
                }
            }
            Err(error) if !is_failing => {
                is_failing = true;
                let pod = request.pod.as_str();
                let file = request.file.as_str();
                let error = format_error_chain(&error);
                tracing::warn!(pod, file, error, "failed to get the app's egress socket from the broker; retrying");
            }
            Err(_) => {}
        }

        sleep(POLL_INTERVAL).await;
    }
}

/// Requests the listener and returns it with its inode number, which identifies it.
async fn request_listener(broker: &Path, request: &BrokerRequest) -> Result<(u64, UnixListener), BrokerClientError> {
    let fd = request_socket(broker, request).await?;
    register(fd.into()).map_err(BrokerClientError::Unreachable)
}

fn register(socket: Socket) -> io::Result<(u64, UnixListener)> {
    let inode = fstat(&socket)?.st_ino;
    Ok((inode, UnixListener::new(socket)?))
}
