//! Accepts on a socket that the broker keeps for all instances of a supervisor alike.

use std::io;
use std::path::Path;
use std::time::Duration;

use nova_proto::broker::BrokerRequest;
use rustix::fs::fstat;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::{BrokerClientError, request_socket};
use crate::causes::format_error_chain;
use crate::sys::Socket;
use crate::unix::UnixListener;

/// How often the broker is asked whether the socket is still the same. A new broker has another one, and so has an app that removed it.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Has `accept` serve the listener that `question` asks for, and each one that takes its place. Ends when it is dropped, and every `accept`
/// with it.
///
/// While there is no broker, callers find the socket that was given last.
pub async fn serve_brokered_listener<A>(broker: &Path, request: &BrokerRequest, accept: impl Fn(UnixListener) -> A)
where
    A: Future<Output = ()> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    let (mut current, mut previous): (Option<(u64, AbortHandle)>, Option<AbortHandle>) = (None, None);
    let mut is_failing = false;
    loop {
        // What waited in the queue of the former socket was taken up since.
        if let Some(previous) = previous.take() {
            previous.abort();
        }
        while tasks.try_join_next().is_some() {}
        match request_listener(broker, request).await {
            Ok((inode, _)) if current.as_ref().is_some_and(|(current_inode, _)| *current_inode == inode) => is_failing = false,
            Ok((inode, socket)) => {
                let task = tasks.spawn(accept(socket));
                previous = current.replace((inode, task)).map(|(_, task)| task);
                is_failing = false;
            }
            Err(error) if !is_failing => {
                is_failing = true;
                let (pod, file, error) = (request.pod.as_str(), request.file.as_str(), format_error_chain(&error));
                tracing::warn!(pod, file, error, "the app cannot call out on its socket; the broker is asked again");
            }
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The listener, with what tells it from another one.
async fn request_listener(broker: &Path, request: &BrokerRequest) -> Result<(u64, UnixListener), BrokerClientError> {
    let fd = request_socket(broker, request).await?;
    register(fd.into()).map_err(BrokerClientError::Unreachable)
}

fn register(socket: Socket) -> io::Result<(u64, UnixListener)> {
    let inode = fstat(&socket)?.st_ino;
    Ok((inode, UnixListener::new(socket)?))
}
