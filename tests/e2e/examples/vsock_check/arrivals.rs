//! The supervisor's side of what guests dial: its listener, its table and its reader of hellos, and who called.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nova_daemon::guest::{GuestSocket, GuestStream, ReceiveHelloError, VsockListener, receive};
use nova_daemon::unix::UnixStream;
use nova_proto::hello::{Hello, HelloKind};
use nova_supervisor::endpoint::table::EndpointTable;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::stand::CID_X;

/// For a connection to arrive. The relay's presence waits up to two seconds between two tries.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(60);

/// One connection of a guest.
pub(super) struct GuestConnection {
    /// The peer as the kernel names it.
    pub(super) cid: u32,
    /// Whose endpoint that is.
    pub(super) workload: Option<String>,
    /// What it said, read with that endpoint's token.
    pub(super) hello: Result<(Hello, GuestStream), ReceiveHelloError>,
    /// How long saying it took.
    pub(super) elapsed: Duration,
}

/// All of them, in order.
pub(super) struct GuestAcceptor {
    receiver: mpsc::UnboundedReceiver<GuestConnection>,
    held: Vec<GuestStream>,
}

impl GuestAcceptor {
    /// Listens as the supervisor does.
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

    /// The next one.
    pub(super) async fn next(&mut self) -> anyhow::Result<GuestConnection> {
        timeout(ACCEPT_TIMEOUT, self.receiver.recv()).await.context("nothing arrived")?.context("the listener failed")
    }

    /// Holds a connection open to the end, so that its guest does not dial again.
    pub(super) fn hold_open(&mut self, stream: GuestStream) {
        self.held.push(stream);
    }

    /// The next one, which must be a valid hello of guest x.
    pub(super) async fn expect_hello_from_x(&mut self, kind: HelloKind, target: &str) -> anyhow::Result<GuestStream> {
        let connection = self.next().await?;
        connection.ensure_from_x()?;
        let (hello, stream) = connection.hello?;
        let actual = (hello.kind, hello.target.as_str(), hello.framed);
        ensure!(actual == (kind, target, false), "the hello says {actual:?}");
        Ok(stream)
    }
}

impl GuestConnection {
    /// Whatever it said, it must be guest x.
    pub(super) fn ensure_from_x(&self) -> anyhow::Result<()> {
        ensure!(self.cid == CID_X, "the peer's CID is {}", self.cid);
        ensure!(self.workload.as_deref() == Some("x"), "the workload is {:?}", self.workload);
        Ok(())
    }

    /// It must be guest x and its hello refused as `wanted`.
    pub(super) fn ensure_rejected(&self, expected: ReceiveHelloError) -> anyhow::Result<()> {
        self.ensure_from_x()?;
        match &self.hello {
            Err(error) => ensure!(*error == expected, "refused, but as {error:?}"),
            Ok((hello, _)) => anyhow::bail!("accepted: {:?} {:?}", hello.kind, hello.target),
        }
        Ok(())
    }
}

async fn identify(cid: u32, socket: GuestSocket, table: Arc<EndpointTable>, sender: mpsc::UnboundedSender<GuestConnection>) {
    let start = Instant::now();
    let endpoint = table.load().by_cid(cid).map(|endpoint| endpoint.spec());
    let hello = match (&endpoint, UnixStream::new(socket)) {
        (Some(spec), Ok(stream)) => receive(stream, spec.guest.boot_token).await,
        _ => Err(ReceiveHelloError::Invalid),
    };
    let workload = endpoint.map(|spec| spec.workload.id.to_string());
    // Fails only when the checks have ended.
    let _ = sender.send(GuestConnection { cid, workload, hello, elapsed: start.elapsed() });
}
