//! Gives a guest its configuration and its boot token, once, before any container starts.
//!
//! The guest takes connections of its host alone, but that is every program of the node that may open AF_VSOCK. So being the first is
//! what counts: whoever is told that another one was must destroy the VM, since it may run by somebody else's rules.

use std::io;
use std::time::Duration;

use nova_daemon::guest::{GuestAddress, connect};
use nova_daemon::unix::UnixStream;
use nova_proto::link::CONFIG_PORT;
use nova_proto::push::{RESPONSE_HEADER_LEN, PushResponse, encode_header};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout_at};

use crate::shim::GuestLocation;

/// Between two tries to reach a guest that does not listen yet.
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// What became of a guest.
#[derive(Debug)]
#[must_use = "containers may start in a guest that is `Ready`, and in no other"]
pub enum PushOutcome {
    /// Everything serves by this configuration: containers may start.
    Ready,
    /// The guest says what is wrong with it. After a mistake in the text it still waits, and another push may be right; when it could not
    /// do what the text says, it ends.
    Rejected(String),
    /// The guest did not listen in time. It has been told nothing, and another push may reach it.
    Unreachable(io::Error),
    /// This guest can never be trusted, whatever it says from now on: end its VM, start a new one with a new token.
    DestroyVm(UntrustedGuestError),
}

/// Why a guest cannot be trusted.
#[derive(Debug, thiserror::Error)]
pub enum UntrustedGuestError {
    /// It runs by the configuration of another program of this node.
    #[error(
        "somebody else gave this guest its configuration first: destroy its VM, and look for a program on this node that may open AF_VSOCK \
         or the VM's socket"
    )]
    AlreadyConfigured,
    /// It got the configuration, or a part of it, and nobody knows what it did with it.
    #[error(
        "the guest was given its configuration and said nothing ({0}): destroy its VM, and look at the guest's console"
    )]
    NoResponse(#[source] io::Error),
}

/// Pushes `config`, the text of a `guest.json`, and waits until the guest serves by it. `patience` is for all of it: a guest takes 15 s at
/// most with the usual settings, and longer with a longer `ready_timeout_s`.
///
/// The text holds the boot token: forget it afterwards.
pub async fn push(address: &GuestLocation, config: &[u8], timeout: Duration) -> PushOutcome {
    let header = match encode_header(config.len()) {
        Ok(header) => header,
        Err(error) => return PushOutcome::Rejected(error.to_string()),
    };
    let deadline = Instant::now() + timeout;
    let stream = match connect_with_retry(&address.port(CONFIG_PORT), deadline).await {
        Ok(stream) => stream,
        Err(error) => return PushOutcome::Unreachable(error),
    };
    let response = timeout_at(deadline, exchange(stream, &header, config)).await;
    match response.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(PushResponse::Ready) => PushOutcome::Ready,
        Ok(PushResponse::Rejected(reason)) => PushOutcome::Rejected(reason),
        Ok(PushResponse::AlreadyConfigured) => PushOutcome::DestroyVm(UntrustedGuestError::AlreadyConfigured),
        Err(error) => PushOutcome::DestroyVm(UntrustedGuestError::NoResponse(error)),
    }
}

/// The guest's service may start later than its VM.
async fn connect_with_retry(address: &GuestAddress, deadline: Instant) -> io::Result<UnixStream> {
    loop {
        let connected = timeout_at(deadline, connect(address)).await;
        match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Err(_) if Instant::now() + CONNECT_RETRY_DELAY < deadline => sleep(CONNECT_RETRY_DELAY).await,
            result => return result,
        }
    }
}

async fn exchange(mut stream: UnixStream, header: &[u8], config: &[u8]) -> io::Result<PushResponse> {
    stream.write_all(header).await?;
    stream.write_all(config).await?;
    let mut header = [0; RESPONSE_HEADER_LEN];
    stream.read_exact(&mut header).await?;
    let header = PushResponse::parse_header(header).map_err(io::Error::other)?;
    let mut text = vec![0; header.text_len];
    stream.read_exact(&mut text).await?;
    Ok(header.with_text(&text))
}
