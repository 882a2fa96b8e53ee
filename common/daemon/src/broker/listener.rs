//! Accepts on a socket that the broker keeps for all instances of a supervisor alike.

use std::io;
use std::path::Path;
use std::time::Duration;

use nova_proto::broker::Question;
use rustix::fs::fstat;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::{AskError, ask};
use crate::causes::on_one_line;
use crate::sys::Socket;
use crate::unix::UnixListener;

/// How often the broker is asked whether the socket is still the same. A new broker has another one, and so has an app that removed it.
const AGAIN: Duration = Duration::from_secs(2);

/// Has `accept` serve the listener that `question` asks for, and each one that takes its place. Ends when it is dropped, and every `accept`
/// with it.
///
/// While there is no broker, callers find the socket that was given last.
pub async fn keep_listening<A>(broker: &Path, question: &Question, accept: impl Fn(UnixListener) -> A)
where
    A: Future<Output = ()> + Send + 'static,
{
    let mut accepting = JoinSet::new();
    let (mut now, mut former): (Option<(u64, AbortHandle)>, Option<AbortHandle>) = (None, None);
    let mut is_in_trouble = false;
    loop {
        // What waited in the queue of the former socket was taken up since.
        if let Some(former) = former.take() {
            former.abort();
        }
        while accepting.try_join_next().is_some() {}
        match listener(broker, question).await {
            Ok((number, _)) if now.as_ref().is_some_and(|(known, _)| *known == number) => is_in_trouble = false,
            Ok((number, socket)) => {
                let task = accepting.spawn(accept(socket));
                former = now.replace((number, task)).map(|(_, task)| task);
                is_in_trouble = false;
            }
            Err(error) if !is_in_trouble => {
                is_in_trouble = true;
                let (pod, file, error) = (question.pod.as_str(), question.file.as_str(), on_one_line(&error));
                tracing::warn!(pod, file, error, "the app cannot call out on its socket; the broker is asked again");
            }
            Err(_) => {}
        }
        sleep(AGAIN).await;
    }
}

/// The listener, with what tells it from another one.
async fn listener(broker: &Path, question: &Question) -> Result<(u64, UnixListener), AskError> {
    let given = ask(broker, question).await?;
    register(given.into()).map_err(AskError::Unreachable)
}

fn register(given: Socket) -> io::Result<(u64, UnixListener)> {
    let number = fstat(&given)?.st_ino;
    Ok((number, UnixListener::new(given)?))
}
