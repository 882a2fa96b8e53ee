//! Asks the broker of the node for a socket in the folder of a pod. The broker owns those folders; a supervisor that is not root may not
//! enter them.

mod listener;

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use nova_proto::broker::{ANSWER_LEN, Question, Refusal, decode_answer};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags,
    SocketType, connect, recvmsg, send, socket_with,
};
use tokio::io::Interest;
use tokio::time::{Instant, sleep, timeout_at};

pub use self::listener::keep_listening;
use crate::peer;
use crate::sys::Socket;

/// How long an answer may take. A broker that is being replaced is back within it.
const DEADLINE: Duration = Duration::from_secs(1);
/// Pause between two tries.
const REST: Duration = Duration::from_millis(20);

/// Why there is no socket.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// The broker says no.
    #[error("the broker refuses: {}", .0.as_str())]
    Refused(Refusal),
    /// No broker has answered in time.
    #[error("the broker does not answer")]
    Unreachable(#[source] io::Error),
}

/// Asks the broker that listens on `socket`. What it gives does not block: a connection, or a listener that other instances have as well.
///
/// # Errors
/// [`AskError`], after a second at most.
pub async fn ask(socket: &Path, question: &Question) -> Result<OwnedFd, AskError> {
    let end = Instant::now() + DEADLINE;
    let mut last = io::Error::from(io::ErrorKind::TimedOut);
    loop {
        match timeout_at(end, converse(socket, question)).await {
            Ok(Ok(answer)) => return answer.map_err(AskError::Refused),
            Ok(Err(error)) => last = error,
            Err(_) => return Err(AskError::Unreachable(last)),
        }
        if Instant::now() + REST >= end {
            return Err(AskError::Unreachable(last));
        }
        sleep(REST).await;
    }
}

async fn converse(socket: &Path, question: &Question) -> io::Result<Result<OwnedFd, Refusal>> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    // The only socket of ours that has to accept a descriptor.
    let broker = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
    // A Unix socket connects at once or not at all.
    connect(&broker, &SocketAddrUnix::new(socket)?)?;
    let broker = Socket::from(broker);
    let (server, own) = (peer::uid(&broker)?, nix::unistd::geteuid().as_raw());
    if server != 0 && server != own {
        let text = format!("{} is served by uid {server}, not by root; remove that socket", socket.display());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
    }
    send(&broker, &question.encode(), SendFlags::NOSIGNAL)?;
    let broker = broker.register()?;
    let answer = broker.async_io(Interest::READABLE, receive).await?;
    // The caller now holds the only descriptor in the queue as well, so closing cannot block.
    drop(OwnedFd::from(broker.into_inner()));
    Ok(answer)
}

/// Reads an answer and takes the descriptor that comes with it.
fn receive(broker: &Socket) -> io::Result<Result<OwnedFd, Refusal>> {
    // One byte more than an answer has, so that a longer one is seen.
    let mut answer = [0; ANSWER_LEN + 1];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    // At the descriptor limit, a real read would close the app's connection on this thread. A peek leaves it queued.
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::PEEK;
    let received = recvmsg(broker.as_fd(), &mut [IoSliceMut::new(&mut answer)], &mut control, flags)?;
    if received.bytes == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let given = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut given) => given.next(),
        _ => None,
    });
    let outcome = decode_answer(&answer[..received.bytes]).map_err(io::Error::other)?;
    match (outcome, given) {
        (Err(refusal), _) => Ok(Err(refusal)),
        (Ok(()), Some(given)) => Ok(Ok(given)),
        (Ok(()), None) => Err(io::Error::new(io::ErrorKind::InvalidData, "the answer came without its descriptor")),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use nova_proto::broker::What;
    use nova_proto::ids::PodUid;
    use nova_proto::uds::SocketFile;

    use super::*;

    #[tokio::test]
    async fn without_a_broker_the_answer_is_that_there_is_none() {
        let dir = tempfile::tempdir().expect("a folder");
        let question = Question {
            what: What::Dial,
            pod: PodUid::new("pod-a").expect("a uid"),
            file: SocketFile::new("app.sock").expect("a name"),
        };
        let path = dir.path().join("broker.sock");
        let asked = ask(&path, &question).await;
        assert!(matches!(&asked, Err(AskError::Unreachable(error)) if error.kind() == io::ErrorKind::NotFound));
        // A socket of another kind is no broker either.
        let _other = UnixListener::bind(&path).expect("bound");
        assert!(matches!(ask(&path, &question).await, Err(AskError::Unreachable(_))));
    }
}
