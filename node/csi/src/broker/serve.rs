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
use nova_daemon::pressure::Pressure;
use nova_daemon::sys::Socket;
use nova_daemon::unix::UnixListener;
use nova_proto::broker::{MAX_QUESTION, Question, Refusal, encode_answer};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::{AbortHandle, JoinSet, yield_now};
use tokio::time::{interval, timeout};

use super::{Broker, BrokerSocket};

/// Most connections at a time.
const PLACES: usize = 64;
/// How long a question may take to come.
const PATIENCE: Duration = Duration::from_secs(1);
/// How often sockets are looked for that nobody wants any more.
const TIDY: Duration = Duration::from_secs(5);

/// Answers supervisors, until it is dropped.
///
/// # Errors
/// When the socket cannot be used on this runtime.
pub async fn serve(socket: &BrokerSocket, broker: Arc<Broker>) -> io::Result<()> {
    let listener = UnixListener::new(socket.socket.as_fd().try_clone_to_owned()?.into())?;
    let mut trouble = Pressure::default().accept_loop();
    let mut places = Places::default();
    let mut tidy = interval(TIDY);
    loop {
        tokio::select! {
            caller = trouble.next("supervisors", || listener.accept_socket()) => {
                let broker = Arc::clone(&broker);
                places.take(async move {
                    // One that hangs up, or says nothing, needs no answer.
                    let _ = timeout(PATIENCE, converse(&broker, caller)).await;
                });
                // Those that have asked are answered before more come in. Else a crowd would take each other's places.
                yield_now().await;
            }
            _ = tidy.tick() => broker.tidy(),
        }
    }
}

/// Connections whose question has not come, in the order in which they came.
#[derive(Default)]
struct Places {
    tasks: JoinSet<()>,
    taken: VecDeque<AbortHandle>,
}

impl Places {
    fn take(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        while self.tasks.try_join_next().is_some() {}
        self.taken.retain(|task| !task.is_finished());
        if self.taken.len() >= PLACES
            && let Some(longest) = self.taken.pop_front()
        {
            longest.abort();
        }
        self.taken.push_back(self.tasks.spawn(task));
    }
}

async fn converse(broker: &Broker, caller: Socket) -> io::Result<()> {
    let uid = peer::uid(&caller)?;
    let caller = caller.register()?;
    let question = receive(&caller).await?;
    let answer = if broker.may_ask(uid) {
        Question::decode(&question).map_err(|_| Refusal::Forbidden).and_then(|question| broker.answer(&question))
    } else {
        tracing::debug!(uid, "somebody asks who is no supervisor");
        Err(Refusal::Forbidden)
    };
    // Our copy may be the last one, if the supervisor has given up.
    reply(caller.get_ref(), &answer.map(Socket::from))
}

async fn receive(caller: &AsyncFd<Socket>) -> io::Result<Vec<u8>> {
    // One byte more than a question may have, so that a longer one is seen.
    let mut question = vec![0; MAX_QUESTION + 1];
    let length = caller.async_io(Interest::READABLE, |caller| caller.recv(&mut question)).await?;
    question.truncate(length);
    if question.is_empty() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(question) }
}

fn reply(caller: &Socket, answer: &Result<Socket, Refusal>) -> io::Result<()> {
    let message = encode_answer(answer.as_ref().err().map_or(Ok(()), |refusal| Err(*refusal)));
    let given: Vec<_> = answer.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !given.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(&given));
    }
    // The first message on a socket always has room.
    sendmsg(caller, &[IoSlice::new(&message)], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}
