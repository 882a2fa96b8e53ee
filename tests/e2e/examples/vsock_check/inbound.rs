//! Accepts guest connections with the supervisor's own vsock listener and hello reader.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nova_daemon::guest::{GuestSocket, GuestStream, ReceiveHelloError, VsockListener, receive};
use nova_daemon::net::unix::UnixStream;
use nova_model::Backend;
use nova_proto::hello::{Hello, HelloKind};
use nova_supervisor::endpoint::table::EndpointTable;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::fixture::CID_X;

/// Time to wait for a guest connection. The relay backs off for up to two seconds between presence attempts.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(60);

/// An accepted guest connection.
pub(super) struct GuestConnection {
    /// Peer CID reported by the kernel.
    pub(super) cid: u32,
    /// Workload of the endpoint with that CID.
    pub(super) workload: Option<String>,
    /// The hello, validated against that endpoint's boot token.
    pub(super) hello: Result<(Hello, GuestStream), ReceiveHelloError>,
    /// Time spent reading the hello.
    pub(super) elapsed: Duration,
}

/// Queue of accepted guest connections.
pub(super) struct GuestAcceptor {
    receiver: mpsc::UnboundedReceiver<GuestConnection>,
    held: Vec<GuestStream>,
}

impl GuestAcceptor {
    /// Listens on `port` the same way the supervisor does.
    pub(super) fn listen(port: u32, table: Arc<EndpointTable>) -> io::Result<Self> {
        let listener = VsockListener::bind(port)?;
        let (sender, receiver) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((cid, socket)) = listener.accept().await {
                tokio::spawn(identify(cid, socket, Arc::clone(&table), sender.clone()));
            }
        });

        Ok(Self { receiver, held: Vec::new() })
    }

    pub(super) async fn next(&mut self) -> anyhow::Result<GuestConnection> {
        let next = timeout(ACCEPT_TIMEOUT, self.receiver.recv()).await;
        next.context("timed out waiting for a guest connection")?.context("the listener failed")
    }

    /// Keeps a connection open so that its guest does not reconnect.
    pub(super) fn hold_open(&mut self, stream: GuestStream) {
        self.held.push(stream);
    }

    /// Waits for the next connection and checks that it is a valid hello from guest x.
    pub(super) async fn expect_hello_from_x(&mut self, kind: HelloKind, target: &str) -> anyhow::Result<GuestStream> {
        let connection = self.next().await?;
        connection.ensure_from_x()?;
        let (hello, stream) = connection.hello?;
        let actual = (hello.kind, hello.target.as_str());
        ensure!(actual == (kind, target), "unexpected hello: {actual:?}");
        Ok(stream)
    }
}

impl GuestConnection {
    /// Checks that the connection is attributed to guest x, regardless of its hello.
    pub(super) fn ensure_from_x(&self) -> anyhow::Result<()> {
        ensure!(self.cid == CID_X, "unexpected peer CID {}", self.cid);
        ensure!(self.workload.as_deref() == Some("x"), "unexpected workload {:?}", self.workload);
        Ok(())
    }

    /// Checks that the connection came from guest x and that its hello was rejected with `expected`.
    pub(super) fn ensure_rejected(&self, expected: ReceiveHelloError) -> anyhow::Result<()> {
        self.ensure_from_x()?;
        match &self.hello {
            Err(error) => ensure!(*error == expected, "rejected with unexpected error {error:?}"),
            Ok((hello, _)) => anyhow::bail!("hello was accepted: {:?} {:?}", hello.kind, hello.target),
        }
        Ok(())
    }
}

async fn identify(
    cid: u32,
    socket: GuestSocket,
    table: Arc<EndpointTable>,
    sender: mpsc::UnboundedSender<GuestConnection>,
) {
    let start = Instant::now();
    let endpoints = table.load();
    let endpoint =
        endpoints.iter().map(|endpoint| endpoint.spec()).find(|spec| spec.guest.backend == Backend::Vsock { cid });
    let hello = match (&endpoint, UnixStream::new(socket)) {
        (Some(spec), Ok(stream)) => receive(stream, spec.guest.boot_token).await,
        _ => Err(ReceiveHelloError::Invalid),
    };

    let workload = endpoint.map(|spec| spec.workload.id.to_string());
    // Fails only after the checks have finished.
    let _ = sender.send(GuestConnection { cid, workload, hello, elapsed: start.elapsed() });
}
