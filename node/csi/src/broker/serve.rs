//! Serves the broker's socket: one question and one answer for each connection.
//!
//! An answer takes microseconds and waits for nobody, so the only thing that can take up room is a connection on which nothing is asked.
//! There are few places; when all are taken, the one that has been silent longest goes. A supervisor asks as soon as it is connected, and so
//! is answered whatever another one does.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::peer;
use nova_daemon::pressure::AcceptPressure;
use nova_daemon::sys::Socket;
use nova_daemon::unix::UnixListener;
use nova_proto::broker::{MAX_REQUEST_LEN, BrokerRequest, BrokerError, encode_response};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::{AbortHandle, JoinSet, yield_now};
use tokio::time::{interval, timeout};

use super::{Broker, BrokerSocket};

/// Most connections at a time.
const MAX_CONNECTIONS: usize = 64;
/// How long a question may take to come.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How often sockets are looked for that nobody wants any more.
const PRUNE_INTERVAL: Duration = Duration::from_secs(5);

/// Answers supervisors, until it is dropped.
///
/// # Errors
/// When the socket cannot be used on this runtime.
pub async fn serve(socket: &BrokerSocket, broker: Arc<Broker>) -> io::Result<()> {
    let listener = UnixListener::new(socket.socket.as_fd().try_clone_to_owned()?.into())?;
    let mut accept_loop = AcceptPressure::default().accept_loop();
    let mut pending = PendingConnections::default();
    let mut prune_timer = interval(PRUNE_INTERVAL);
    loop {
        tokio::select! {
            client = accept_loop.next("supervisors", || listener.accept_socket()) => {
                let broker = Arc::clone(&broker);
                pending.spawn(async move {
                    // One that hangs up, or says nothing, needs no answer.
                    let _ = timeout(REQUEST_TIMEOUT, handle_connection(&broker, client)).await;
                });
                // Those that have asked are answered before more come in. Else a crowd would take each other's places.
                yield_now().await;
            }
            _ = prune_timer.tick() => broker.prune(),
        }
    }
}

/// Connections whose question has not come, in the order in which they came.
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
    let response = if broker.is_authorized(uid) {
        BrokerRequest::decode(&request).map_err(|_| BrokerError::Forbidden).and_then(|request| broker.handle(&request))
    } else {
        tracing::debug!(uid, "somebody asks who is no supervisor");
        Err(BrokerError::Forbidden)
    };
    // Our copy may be the last one, if the supervisor has given up.
    send_response(client.get_ref(), &response.map(Socket::from))
}

async fn read_request(client: &AsyncFd<Socket>) -> io::Result<Vec<u8>> {
    // One byte more than a question may have, so that a longer one is seen.
    let mut request = vec![0; MAX_REQUEST_LEN + 1];
    let length = client.async_io(Interest::READABLE, |client| client.recv(&mut request)).await?;
    request.truncate(length);
    if request.is_empty() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(request) }
}

fn send_response(client: &Socket, response: &Result<Socket, BrokerError>) -> io::Result<()> {
    let message = encode_response(response.as_ref().err().map_or(Ok(()), |error| Err(*error)));
    let fds: Vec<_> = response.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(&fds));
    }
    // The first message on a socket always has room.
    sendmsg(client, &[IoSlice::new(&message)], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}
