//! Serves the broker socket, with one request and one response per connection.
//!
//! Handling a request takes microseconds and never blocks, so only idle connections can accumulate. At the connection
//! limit, the oldest one is evicted. A supervisor sends its request immediately after connecting, so other clients
//! cannot starve it.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::net::peer;
use nova_daemon::net::unix::UnixListener;
use nova_daemon::pressure::AcceptPressure;
use nova_daemon::sys::Socket;
use nova_proto::broker::{BrokerError, BrokerRequest, MAX_REQUEST_LEN, encode_response};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::{AbortHandle, JoinSet, yield_now};
use tokio::time::{interval, timeout};

use super::{Broker, BrokerSocket};

const MAX_CONNECTIONS: usize = 64;
/// Time allowed for a client to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between scans for expired listeners.
const PRUNE_INTERVAL: Duration = Duration::from_secs(5);

/// Serves broker requests until the future is dropped.
///
/// # Errors
/// Fails if the socket cannot be registered with the runtime.
pub async fn serve(socket: &BrokerSocket, broker: Arc<Broker>) -> io::Result<()> {
    let fd = socket.socket.as_fd().try_clone_to_owned()?;
    let listener = UnixListener::new(fd.into())?;
    let mut accept_loop = AcceptPressure::default().accept_loop();

    let mut pending = PendingConnections::default();
    let mut prune_timer = interval(PRUNE_INTERVAL);
    loop {
        tokio::select! {
            client = accept_loop.next("supervisors", || listener.accept_socket()) => {
                let broker = Arc::clone(&broker);
                pending.spawn(async move {
                    // A client that disconnects or stays silent gets no response.
                    let _ = timeout(REQUEST_TIMEOUT, handle_connection(&broker, client)).await;
                });
                // Serve pending requests before accepting more, or a burst of clients would evict each other.
                yield_now().await;
            }
            _ = prune_timer.tick() => broker.listeners.prune(&broker.root),
        }
    }
}

/// Connections that are waiting for a request, oldest first.
#[derive(Default)]
struct PendingConnections {
    tasks: JoinSet<()>,
    queue: VecDeque<AbortHandle>,
}

impl PendingConnections {
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        while self.tasks.try_join_next().is_some() {}
        self.queue.retain(|task| !task.is_finished());

        if self.queue.len() >= MAX_CONNECTIONS
            && let Some(oldest) = self.queue.pop_front()
        {
            oldest.abort();
        }

        self.queue.push_back(self.tasks.spawn(task));
    }
}

async fn handle_connection(broker: &Broker, client: Socket) -> io::Result<()> {
    let uid = peer::uid(&client)?;
    let client = client.register()?;
    let request = read_request(&client).await?;

    let response = if broker.supervisors.contains(&uid) {
        match BrokerRequest::decode(&request) {
            Ok(request) => broker.handle(&request),
            Err(_) => Err(BrokerError::Forbidden),
        }
    } else {
        tracing::debug!(uid, "rejected a request from an unauthorized user");
        Err(BrokerError::Forbidden)
    };

    // This may be the last reference to the socket if the supervisor has disconnected.
    send_response(client.get_ref(), &response.map(Socket::from))
}

async fn read_request(client: &AsyncFd<Socket>) -> io::Result<Vec<u8>> {
    // Read one extra byte to detect an oversized request.
    let mut request = vec![0; MAX_REQUEST_LEN + 1];
    let length = client.async_io(Interest::READABLE, |client| client.recv(&mut request)).await?;
    request.truncate(length);
    if request.is_empty() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(request) }
}

fn send_response(client: &Socket, response: &Result<Socket, BrokerError>) -> io::Result<()> {
    let message = match response {
        Ok(_) => encode_response(Ok(())),
        Err(error) => encode_response(Err(*error)),
    };
    let fds: Vec<_> = response.iter().map(AsFd::as_fd).collect();

    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(&fds));
    }

    // The send buffer of a new connection is empty, so this cannot block.
    sendmsg(client, &[IoSlice::new(&message)], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}
