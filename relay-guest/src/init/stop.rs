//! Who tells the guest to end: a signal, or the node's agent over the guest's link. No signal reaches the first process of a machine from
//! outside, and a machine that is only switched off ends its app in the middle of a write.

use std::io;
use std::time::Duration;

use nova_proto::hello::{HEADER_LEN, HelloKind, HelloStatus, parse_header};
use nova_proto::ids::BootToken;
use nova_proto::link::STOP_PORT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{sleep, timeout};

use super::config::GuestConfig;
use crate::relay::link::LinkListener;
use crate::relay::stream::Stream;

/// For a hello and its answer.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// While the system cannot accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Everybody who may say so.
pub(super) struct ShutdownRequests {
    terminate: Signal,
    interrupt: Signal,
    agent: Option<StopListener>,
}

/// Where the node's agent says so.
struct StopListener {
    listener: LinkListener,
    token: BootToken,
}

impl ShutdownRequests {
    /// Of signals alone: until there is an app, nothing is lost when the guest is cut off.
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            agent: None,
        })
    }

    /// Lets the node's agent ask too. Before the app starts, so that it cannot listen there in our place.
    pub(super) fn listen(&mut self, config: &GuestConfig) -> io::Result<()> {
        let listener = config.link.listen(STOP_PORT).map_err(|error| {
            let hint = "where the node's agent asks the app to end; guest_port must be another one";
            io::Error::new(error.kind(), format!("cannot listen on port {STOP_PORT}, {hint}: {error}"))
        })?;
        self.agent = Some(StopListener { listener, token: config.boot_token });
        Ok(())
    }

    /// Returns when somebody says so.
    pub(super) async fn recv(&mut self) {
        let Self { terminate, interrupt, agent } = self;
        let stop_requested = async {
            match agent {
                Some(listener) => listener.wait_for_stop().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            () = stop_requested => {}
        }
    }
}

impl StopListener {
    async fn wait_for_stop(&self) {
        loop {
            let Ok(mut stream) = self.listener.accept().await else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            if matches!(timeout(HELLO_TIMEOUT, self.read_request(&mut stream)).await, Ok(Ok(true))) {
                return;
            }
        }
    }

    /// Whether it is the agent: it alone has the token, beside supervisors.
    async fn read_request(&self, stream: &mut Stream) -> io::Result<bool> {
        let mut head = [0; HEADER_LEN];
        stream.read_exact(&mut head).await?;
        let hello = parse_header(&head).and_then(|head| head.with_target(&[])).map_err(io::Error::other)?;
        let is_stop = hello.kind == HelloKind::Stop && self.token.matches(&hello.token);
        let status = if is_stop { HelloStatus::Ok } else { HelloStatus::Denied };
        stream.write_all(&[status as u8]).await?;
        Ok(is_stop)
    }
}
