//! Receives the guest configuration from the node agent, exactly once.
//!
//! | Connection | Response |
//! |---|---|
//! | empty or truncated | none (the kernel also queues abandoned connections) |
//! | invalid configuration | rejected with the error text; the agent may retry |
//! | first valid configuration | ready, or the startup error before the guest exits |
//! | any later one | already configured; the sender must not trust this guest |

use std::convert::Infallible;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::time::Duration;

use nova_proto::guest::{GuestConfig, HostLink};
use nova_proto::push::{HEADER_LEN, InvalidLengthError, PushResponse, parse_header};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_vsock::VMADDR_CID_HOST;

use super::config;
use super::source::PushAddress;
use crate::relay::link::LinkListener;
use crate::relay::stream::Stream;

/// Timeout for receiving a complete configuration.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the client to read the response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Name of the configuration in error messages.
const ORIGIN_NAME: &str = "pushed data";

/// Listener for pushed configurations.
#[derive(Debug)]
pub(super) struct ConfigListener(LinkListener);

/// A client that has pushed a configuration and is waiting for the response.
#[derive(Debug)]
pub(super) struct PushClient(Stream);

impl ConfigListener {
    /// Binds the listener. On `AF_VSOCK`, connections from peers other than the host are closed silently.
    pub(super) fn bind(address: &PushAddress) -> io::Result<Self> {
        let listener = match address {
            PushAddress::Vsock(port) => LinkListener::bind(&HostLink::Vsock { host_cid: VMADDR_CID_HOST }, *port)?,
            PushAddress::Unix(path) => LinkListener::bind_unix(path)?,
        };
        Ok(Self(listener))
    }

    /// Waits for the first valid configuration.
    pub(super) async fn first_valid(&self) -> (GuestConfig, PushClient) {
        loop {
            let (client, message) = self.accept().await;
            match message.map_err(|error| error.to_string()).and_then(|text| parse_config(&text)) {
                Ok(config) => return (config, client),
                Err(error) => {
                    eprintln!("nova-init: {error}");
                    client.reply(&PushResponse::Rejected(error)).await;
                }
            }
        }
    }

    /// Rejects all further configurations.
    pub(super) async fn reject_further(&self) -> Infallible {
        loop {
            let (client, _) = self.accept().await;
            eprintln!("nova-init: rejected a configuration: the guest is already configured");
            client.reply(&PushResponse::AlreadyConfigured).await;
        }
    }

    async fn accept(&self) -> (PushClient, Result<Vec<u8>, InvalidLengthError>) {
        loop {
            let mut stream = self.0.accept_with_retry().await;
            if let Ok(Ok(message)) = timeout(RECEIVE_TIMEOUT, receive(&mut stream)).await {
                return (PushClient(stream), message);
            }
        }
    }
}

impl PushClient {
    /// Runs `guest` to completion, reporting readiness or the startup error to the client.
    pub(super) async fn run_and_report<T, E: Display>(
        self,
        guest: impl Future<Output = Result<T, E>>,
        is_ready: oneshot::Receiver<()>,
    ) -> Result<T, E> {
        let report_ready = async move {
            match is_ready.await {
                Ok(()) => {
                    self.reply(&PushResponse::Ready).await;
                    None
                }
                Err(_) => Some(self),
            }
        };

        let (result, unanswered) = tokio::join!(guest, report_ready);
        if let (Err(error), Some(client)) = (&result, unanswered) {
            client.reply(&PushResponse::Rejected(error.to_string())).await;
        }

        result
    }

    /// Sends a response and waits for the client to close, since powering off would discard data in flight.
    async fn reply(mut self, reply: &PushResponse) {
        let send = async {
            self.0.write_all(&reply.encode()).await?;
            self.0.flush().await?;
            while self.0.read(&mut [0; 1024]).await? > 0 {}
            Ok::<(), io::Error>(())
        };
        // The client may have disconnected.
        let _ = timeout(RESPONSE_TIMEOUT, send).await;
    }
}

/// Reads one length-prefixed message. The inner error reports an invalid length.
async fn receive(stream: &mut Stream) -> io::Result<Result<Vec<u8>, InvalidLengthError>> {
    let mut head = [0; HEADER_LEN];
    stream.read_exact(&mut head).await?;

    let length = match parse_header(head) {
        Ok(length) => length,
        Err(error) => return Ok(Err(error)),
    };

    let mut text = vec![0; length];
    stream.read_exact(&mut text).await?;
    Ok(Ok(text))
}

fn parse_config(text: &[u8]) -> Result<GuestConfig, String> {
    let config = config::parse(text, Path::new(ORIGIN_NAME)).map_err(|error| error.to_string())?;
    if config.is_guest_init {
        let message = "is_guest_init must be false in a pushed configuration, because the guest has already booted";
        return Err(message.into());
    }
    Ok(config)
}
