//! Shutdown requests, from a signal or from the node agent over the guest link.
//!
//! The host cannot signal PID 1 of a VM, and simply powering off could interrupt the app in the middle of a write.

use std::io;
use std::time::Duration;

use nova_proto::guest::GuestConfig;
use nova_proto::hello::{HEADER_LEN, HelloKind, HelloStatus, parse_header};
use nova_proto::ids::BootToken;
use nova_proto::link::STOP_PORT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;

use crate::relay::link::LinkListener;
use crate::relay::stream::Stream;

/// Timeout for reading a hello and responding to it.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

/// All sources of shutdown requests.
pub(super) struct ShutdownRequests {
    terminate: Signal,
    interrupt: Signal,
    agent: Option<StopListener>,
}

/// Listener for stop requests from the node agent.
struct StopListener {
    listener: LinkListener,
    token: BootToken,
}

impl ShutdownRequests {
    /// Listens for signals only. Until the app starts, killing the guest loses no data.
    pub(super) fn new() -> io::Result<Self> {
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { terminate, interrupt, agent: None })
    }

    /// Also accepts stop requests from the node agent. Call this before starting the app, so that the app cannot bind
    /// the port first.
    pub(super) fn listen(&mut self, config: &GuestConfig) -> io::Result<()> {
        let listener = LinkListener::bind(&config.relay.link, STOP_PORT).map_err(|error| {
            let hint = "which is reserved for stop requests and must differ from guest_port";
            io::Error::new(error.kind(), format!("cannot listen on port {STOP_PORT}, {hint}: {error}"))
        })?;
        self.agent = Some(StopListener { listener, token: config.relay.boot_token });
        Ok(())
    }

    /// Waits for a shutdown request.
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
            let mut stream = self.listener.accept_with_retry().await;
            if matches!(timeout(HELLO_TIMEOUT, self.read_request(&mut stream)).await, Ok(Ok(true))) {
                return;
            }
        }
    }

    /// Reads a hello and returns whether it is a valid stop request. Only the node agent and the supervisors have the
    /// token.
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
