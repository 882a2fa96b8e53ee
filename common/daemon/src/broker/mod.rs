//! Client of the node's socket broker, which opens sockets in the pod directories that unprivileged supervisors cannot
//! access.

mod listener;

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use nova_proto::broker::{BrokerError, BrokerRequest, RESPONSE_LEN, decode_response};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags,
    SocketType, connect, recvmsg, send, socket_with,
};
use tokio::io::Interest;
use tokio::time::{Instant, sleep, timeout_at};

pub use self::listener::serve_brokered_listener;
use crate::net::peer;
use crate::sys::Socket;

/// Timeout for a request, including retries. Long enough to ride out a broker restart.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// An error requesting a socket from the broker.
#[derive(Debug, thiserror::Error)]
pub enum BrokerClientError {
    /// The broker responded with an error.
    #[error("broker rejected the request: {}", .0.as_str())]
    Rejected(BrokerError),
    /// The broker could not be reached or did not respond in time.
    #[error("broker is not responding")]
    Unreachable(#[source] io::Error),
}

/// Requests a socket from the broker listening on `socket`.
///
/// The returned descriptor is non-blocking. It is either a connection or a listener shared with other instances.
///
/// # Errors
/// Fails if the broker rejects the request or does not respond within one second.
pub async fn request_socket(socket: &Path, request: &BrokerRequest) -> Result<OwnedFd, BrokerClientError> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let mut last_error = io::Error::from(io::ErrorKind::TimedOut);
    loop {
        match timeout_at(deadline, exchange(socket, request)).await {
            Ok(Ok(response)) => return response.map_err(BrokerClientError::Rejected),
            Ok(Err(error)) => last_error = error,
            Err(_) => return Err(BrokerClientError::Unreachable(last_error)),
        }

        if Instant::now() + RETRY_DELAY >= deadline {
            return Err(BrokerClientError::Unreachable(last_error));
        }

        sleep(RETRY_DELAY).await;
    }
}

async fn exchange(socket: &Path, request: &BrokerRequest) -> io::Result<Result<OwnedFd, BrokerError>> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    // This is our only socket that has to accept descriptors.
    let broker = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;

    // A non-blocking Unix socket connects immediately or fails.
    connect(&broker, &SocketAddrUnix::new(socket)?)?;
    let broker = Socket::from(broker);
    let server_uid = peer::uid(&broker)?;
    let own_uid = nix::unistd::geteuid().as_raw();
    if server_uid != 0 && server_uid != own_uid {
        let message = format!("{} is served by uid {server_uid}, not by root; remove that socket", socket.display());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }

    send(&broker, &request.encode(), SendFlags::NOSIGNAL)?;
    let broker = broker.register()?;
    let response = broker.async_io(Interest::READABLE, receive).await?;

    // The caller now holds a duplicate of the only queued descriptor, so closing cannot block.
    drop(OwnedFd::from(broker.into_inner()));
    Ok(response)
}

/// Reads a response and its attached descriptor.
fn receive(broker: &Socket) -> io::Result<Result<OwnedFd, BrokerError>> {
    // One extra byte to detect oversized responses.
    let mut response = [0; RESPONSE_LEN + 1];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);

    // At the descriptor limit, a real read would close the app's connection on this thread. A peek leaves it queued.
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::PEEK;
    let received = recvmsg(broker.as_fd(), &mut [IoSliceMut::new(&mut response)], &mut control, flags)?;
    if received.bytes == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    let fd = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
        _ => None,
    });

    let outcome = decode_response(&response[..received.bytes]).map_err(io::Error::other)?;
    match (outcome, fd) {
        (Err(error), _) => Ok(Err(error)),
        (Ok(()), Some(fd)) => Ok(Ok(fd)),
        (Ok(()), None) => Err(io::Error::new(io::ErrorKind::InvalidData, "broker response has no file descriptor")),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use nova_proto::broker::BrokerOperation;
    use nova_proto::ids::PodUid;
    use nova_proto::uds::SocketFile;

    use super::*;

    #[tokio::test]
    async fn reports_missing_broker_as_unreachable() {
        let dir = tempfile::tempdir().unwrap();
        let request = BrokerRequest {
            operation: BrokerOperation::Dial,
            pod: PodUid::new("pod-a").unwrap(),
            file: SocketFile::new("app.sock").unwrap(),
        };

        let path = dir.path().join("broker.sock");
        let error = request_socket(&path, &request).await.unwrap_err();
        assert!(matches!(error, BrokerClientError::Unreachable(error) if error.kind() == io::ErrorKind::NotFound));

        // A socket of the wrong type also counts as unreachable.
        let _other = UnixListener::bind(&path).unwrap();
        assert!(matches!(request_socket(&path, &request).await, Err(BrokerClientError::Unreachable(_))));
    }
}
