//! Takes the guest's configuration from the node's agent, once.
//!
//! ```text
//! connection without a byte, or cut  -> nothing: the kernel shows also those whose dialler has given up
//! a mistake in the configuration     -> refused, with the mistake as text; the next one may be right
//! the first that is right            -> the guest is prepared by it -> ready, or refused and the guest ends
//! all later ones                     -> taken: whoever hears that was not the first, and must not trust this guest
//! ```

use std::convert::Infallible;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::time::Duration;

use nova_proto::push::{PushResponse, InvalidLengthError, HEADER_LEN, parse_header};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_vsock::VMADDR_CID_HOST;

use super::config::GuestConfig;
use super::source::PushAddress;
use crate::config::HostLink;
use crate::relay::link::LinkListener;
use crate::relay::stream::Stream;

/// For a whole configuration to arrive.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// For an answer to be read.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// While the system cannot accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// What messages call it.
const ORIGIN_NAME: &str = "what was pushed";

/// Where configurations arrive.
#[derive(Debug)]
pub(super) struct ConfigListener {
    listener: LinkListener,
}

/// Who pushed the configuration that was taken, and waits for an answer.
#[derive(Debug)]
pub(super) struct PushClient {
    stream: Stream,
}

impl ConfigListener {
    /// On AF_VSOCK whoever is not the host is closed without a word.
    pub(super) fn bind(address: &PushAddress) -> io::Result<Self> {
        let listener = match address {
            PushAddress::Vsock(port) => HostLink::Vsock { host_cid: VMADDR_CID_HOST }.listen(*port)?,
            PushAddress::Unix(path) => LinkListener::bind_unix(path)?,
        };
        Ok(Self { listener })
    }

    /// The first configuration without a mistake.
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

    /// Tells everybody else that he comes too late.
    pub(super) async fn reject_further(&self) -> Infallible {
        loop {
            let (client, _) = self.accept().await;
            eprintln!("nova-init: turned away another configuration: this guest has one");
            client.reply(&PushResponse::AlreadyConfigured).await;
        }
    }

    async fn accept(&self) -> (PushClient, Result<Vec<u8>, InvalidLengthError>) {
        loop {
            let Ok(mut stream) = self.listener.accept().await else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            if let Ok(Ok(message)) = timeout(RECEIVE_TIMEOUT, receive(&mut stream)).await {
                return (PushClient { stream }, message);
            }
        }
    }
}

impl PushClient {
    /// Runs the guest to its end, and tells whoever pushed its configuration when it is ready, or why it never was.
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

    /// Returns when it was read: a machine that is powered off takes with it what is still on its way.
    async fn reply(mut self, reply: &PushResponse) {
        let send = async {
            self.stream.write_all(&reply.encode()).await?;
            self.stream.flush().await?;
            while self.stream.read(&mut [0; 1024]).await? > 0 {}
            Ok::<(), io::Error>(())
        };
        // Nobody is told who has gone.
        let _ = timeout(RESPONSE_TIMEOUT, send).await;
    }
}

/// A whole message, or what is wrong with its length.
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
    let config = GuestConfig::parse(text, Path::new(ORIGIN_NAME)).map_err(|error| error.to_string())?;
    if config.is_guest_init {
        return Err(
            "is_guest_init is true, but a guest that waits for its configuration runs already: write false".into()
        );
    }
    Ok(config)
}
