//! Pushes the configuration and boot token to a guest, once, before any container starts.
//!
//! The guest accepts connections only from its host, but that includes every process on the node that can open
//! `AF_VSOCK`. The first push wins. If another process got there first, the VM may be running under an attacker's rules
//! and must be destroyed.

use std::io;
use std::time::Duration;

use nova_daemon::guest::connect;
use nova_daemon::net::unix::UnixStream;
use nova_proto::link::CONFIG_PORT;
use nova_proto::push::{PushResponse, RESPONSE_HEADER_LEN, encode_header};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout_at};

use crate::shim::GuestLocation;

/// Delay between connection attempts while the guest is not yet listening.
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The result of a configuration push.
#[derive(Debug)]
#[must_use = "containers may only start if the outcome is `Ready`"]
pub enum PushOutcome {
    /// The guest is serving with this configuration, and containers may start.
    Ready,
    /// The guest rejected the configuration. After a validation error it waits for another push. If it failed to apply
    /// the configuration, it exits.
    Rejected(String),
    /// The guest did not listen in time. Nothing was sent, so the push can be retried.
    Unreachable(io::Error),
    /// The guest can no longer be trusted. Destroy the VM and start a new one with a new token.
    DestroyVm(UntrustedGuestError),
}

impl PushOutcome {
    /// Describes the failure, or returns `None` if the guest is ready. The text may quote the guest.
    pub fn failure(&self) -> Option<String> {
        match self {
            Self::Ready => None,
            Self::Rejected(reason) => Some(format!("guest rejected its configuration: {reason}")),
            Self::Unreachable(error) => Some(format!(
                "guest did not listen for its configuration: {error}; check its console for nova-init output"
            )),
            Self::DestroyVm(reason) => Some(reason.to_string()),
        }
    }
}

/// The reason a guest cannot be trusted.
#[derive(Debug, thiserror::Error)]
pub enum UntrustedGuestError {
    /// Another process on the node configured the guest first.
    #[error(
        "guest was already configured by another process: destroy its VM, and look for a process on this \
         node that can open AF_VSOCK or the VM's socket"
    )]
    AlreadyConfigured,
    /// The guest received some or all of the configuration, and its state is unknown.
    #[error("guest did not respond to its configuration ({0}): destroy its VM, and check the guest console")]
    NoResponseError(#[source] io::Error),
}

/// Pushes `config`, the contents of a `guest.json`, and waits until the guest has applied it.
///
/// `timeout` covers the whole exchange. A guest takes at most 15 s with the default settings, and longer with a larger
/// `ready_timeout_s`. `config` contains the boot token, so discard it afterwards.
pub async fn push(address: &GuestLocation, config: &[u8], timeout: Duration) -> PushOutcome {
    let header = match encode_header(config.len()) {
        Ok(header) => header,
        Err(error) => return PushOutcome::Rejected(error.to_string()),
    };

    let deadline = Instant::now() + timeout;
    let stream = match connect_with_retry(address, deadline).await {
        Ok(stream) => stream,
        Err(error) => return PushOutcome::Unreachable(error),
    };

    let response = timeout_at(deadline, exchange(stream, &header, config)).await;
    match response.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(PushResponse::Ready) => PushOutcome::Ready,
        Ok(PushResponse::Rejected(reason)) => PushOutcome::Rejected(reason),
        Ok(PushResponse::AlreadyConfigured) => PushOutcome::DestroyVm(UntrustedGuestError::AlreadyConfigured),
        Err(error) => PushOutcome::DestroyVm(UntrustedGuestError::NoResponseError(error)),
    }
}

/// Connects with retries, since the guest's listener may start later than its VM.
async fn connect_with_retry(location: &GuestLocation, deadline: Instant) -> io::Result<UnixStream> {
    loop {
        let connected = timeout_at(deadline, connect_once(location)).await;
        match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Err(error),
            Err(_) if Instant::now() + CONNECT_RETRY_DELAY < deadline => sleep(CONNECT_RETRY_DELAY).await,
            result => return result,
        }
    }
}

async fn connect_once(location: &GuestLocation) -> io::Result<UnixStream> {
    let pinned = location.pin(CONFIG_PORT)?;
    connect(&pinned.address).await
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
