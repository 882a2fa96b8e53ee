//! Gives a guest its configuration and its boot token, once, before any container starts.
//!
//! The guest takes connections of its host alone, but that is every program of the node that may open AF_VSOCK. So being the first is
//! what counts: whoever is told that another one was must destroy the VM, since it may run by somebody else's rules.

use std::io;
use std::time::Duration;

use nova_daemon::guest::{Address, connect};
use nova_daemon::unix::UnixStream;
use nova_proto::link::CONFIG_PORT;
use nova_proto::push::{ANSWER_HEAD_LEN, Answer, encode_head};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout_at};

use crate::shim::Place;

/// Between two tries to reach a guest that does not listen yet.
const REST: Duration = Duration::from_millis(200);

/// What became of a guest.
#[derive(Debug)]
#[must_use = "containers may start in a guest that is `Ready`, and in no other"]
pub enum Outcome {
    /// Everything serves by this configuration: containers may start.
    Ready,
    /// The guest says what is wrong with it. After a mistake in the text it still waits, and another push may be right; when it could not
    /// do what the text says, it ends.
    Refused(String),
    /// The guest did not listen in time. It has been told nothing, and another push may reach it.
    Unreachable(io::Error),
    /// This guest can never be trusted, whatever it says from now on: end its VM, start a new one with a new token.
    DestroyVm(Distrust),
}

/// Why a guest cannot be trusted.
#[derive(Debug, thiserror::Error)]
pub enum Distrust {
    /// It runs by the configuration of another program of this node.
    #[error(
        "somebody else gave this guest its configuration first: destroy its VM, and look for a program on this node that may open AF_VSOCK \
         or the VM's socket"
    )]
    SomebodyElseWasFirst,
    /// It got the configuration, or a part of it, and nobody knows what it did with it.
    #[error(
        "the guest was given its configuration and said nothing ({0}): destroy its VM, and look at the guest's console"
    )]
    NoAnswer(#[source] io::Error),
}

/// Pushes `config`, the text of a `guest.json`, and waits until the guest serves by it. `patience` is for all of it: a guest takes 15 s at
/// most with the usual settings, and longer with a longer `ready_timeout_s`.
///
/// The text holds the boot token: forget it afterwards.
pub async fn push(to: &Place, config: &[u8], patience: Duration) -> Outcome {
    let head = match encode_head(config.len()) {
        Ok(head) => head,
        Err(error) => return Outcome::Refused(error.to_string()),
    };
    let deadline = Instant::now() + patience;
    let stream = match reach(&to.port(CONFIG_PORT), deadline).await {
        Ok(stream) => stream,
        Err(error) => return Outcome::Unreachable(error),
    };
    let answer = timeout_at(deadline, ask(stream, &head, config)).await;
    match answer.unwrap_or_else(|late| Err(late.into())) {
        Ok(Answer::Ready) => Outcome::Ready,
        Ok(Answer::Refused(why)) => Outcome::Refused(why),
        Ok(Answer::Taken) => Outcome::DestroyVm(Distrust::SomebodyElseWasFirst),
        Err(error) => Outcome::DestroyVm(Distrust::NoAnswer(error)),
    }
}

/// The guest's service may start later than its VM.
async fn reach(to: &Address, deadline: Instant) -> io::Result<UnixStream> {
    loop {
        let connected = timeout_at(deadline, connect(to)).await;
        match connected.unwrap_or_else(|late| Err(late.into())) {
            Err(_) if Instant::now() + REST < deadline => sleep(REST).await,
            last => return last,
        }
    }
}

async fn ask(mut stream: UnixStream, head: &[u8], config: &[u8]) -> io::Result<Answer> {
    stream.write_all(head).await?;
    stream.write_all(config).await?;
    let mut head = [0; ANSWER_HEAD_LEN];
    stream.read_exact(&mut head).await?;
    let head = Answer::parse_head(head).map_err(io::Error::other)?;
    let mut text = vec![0; head.text_len];
    stream.read_exact(&mut text).await?;
    Ok(head.with_text(&text))
}
