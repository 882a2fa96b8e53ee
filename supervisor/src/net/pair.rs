//! Liveness signaling between two supervisor instances that listen on the same addresses.
//!
//! An instance that can serve an address holds a Unix socket, named after that address, in the run directory. An
//! instance that cannot serve it closes its own socket first, then connects to its peer's. That connection ends when
//! the peer closes the socket or is killed. An instance therefore never defers to a peer that has itself stopped
//! listening: if both fail at once, both keep listening.
//!
//! The same mechanism advertises which instance serves an on-node app's outbound calls, which arrive on a shared
//! socket, and which instance holds an app's credentials. In these two cases the peer only probes the socket.
//!
//! An instance also advertises that it has the address table, so that a peer without one leaves the traffic to it.
//!
//! Two instances with the same endpoints file or control socket stay connected for as long as both run, in case no
//! node agent reports their number.

use std::convert::Infallible;
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use nova_daemon::net::unix::{UnixListener, UnixStream};
use tokio::io::AsyncReadExt;
use tokio::time::sleep;

use super::run_dir::RunDir;
use super::slot::short_hash;

/// Interval between attempts to bind a socket or connect to the peer.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// One of two supervisor instances that share a run directory.
#[derive(Debug, Clone)]
pub struct InstancePair {
    /// This instance's slot, 0 or 1.
    pub slot: u8,
    /// The directory that holds both instances' sockets.
    pub run_dir: RunDir,
}

impl InstancePair {
    /// Advertises that this instance serves inbound connections to `ip` while the stream is polled. The stream never
    /// yields.
    pub(crate) fn advertise_serving(&self, ip: IpAddr) -> BoxStream<'static, bool> {
        stream::once(hold_socket(self.socket_path("serves", &ip, self.slot)).map(|never| match never {})).boxed()
    }

    /// Yields `true` when the peer instance starts serving `ip`, and `false` when it stops.
    pub(crate) fn watch_peer_serving(&self, ip: IpAddr) -> BoxStream<'static, bool> {
        let socket = self.socket_path("serves", &ip, self.slot ^ 1);
        watch_connection(move || connect_to_peer(socket.clone()))
    }

    /// Yields `true` when a peer instance that reads `file` appears, and `false` when it exits.
    ///
    /// Slot 1 connects to slot 0, so both see each change at the same time.
    pub(crate) fn watch_peer_reader(&self, file: &Path) -> BoxStream<'static, bool> {
        let socket = self.socket_path("reads", &short_hash(file.as_os_str().as_encoded_bytes()), 0);
        if self.slot == 0 {
            watch_connection(move || accept_peer(socket.clone()))
        } else {
            watch_connection(move || connect_to_peer(socket.clone()))
        }
    }

    /// Advertises that this instance has the address table of the agent at `control` until the future is dropped.
    pub(crate) async fn advertise_addresses(self, control: &Path) -> Infallible {
        hold_socket(self.addresses_socket(control, self.slot)).await
    }

    /// Yields `true` when the peer instance has the address table of the agent at `control`, and `false` when it exits.
    pub(crate) fn watch_peer_addresses(&self, control: &Path) -> BoxStream<'static, bool> {
        let socket = self.addresses_socket(control, self.slot ^ 1);
        watch_connection(move || connect_to_peer(socket.clone()))
    }

    /// Advertises that this instance serves outbound calls from the app at `ip` until the future is dropped.
    pub(crate) async fn advertise_egress(self, ip: IpAddr) -> Infallible {
        hold_socket(self.socket_path("calls", &ip, self.slot)).await
    }

    /// Returns whether the peer instance serves outbound calls from the app at `ip`.
    pub(crate) async fn peer_serves_egress(&self, ip: IpAddr) -> bool {
        is_listening(self.socket_path("calls", &ip, self.slot ^ 1)).await
    }

    /// Advertises that this instance holds the credentials for the app at `ip` until the future is dropped.
    pub(crate) async fn advertise_credentials(self, ip: IpAddr) -> Infallible {
        hold_socket(self.socket_path("credentials", &ip, self.slot)).await
    }

    /// Returns whether the peer instance holds the credentials for the app at `ip`.
    pub(crate) async fn peer_has_credentials(&self, ip: IpAddr) -> bool {
        is_listening(self.socket_path("credentials", &ip, self.slot ^ 1)).await
    }

    fn addresses_socket(&self, control: &Path, slot: u8) -> SocketPath {
        self.socket_path("addresses", &short_hash(control.as_os_str().as_encoded_bytes()), slot)
    }

    fn socket_path(&self, role: &str, subject: &impl Display, slot: u8) -> SocketPath {
        SocketPath { path: self.run_dir.join(&format!("{role}-{subject}-{slot}")), _run_dir: self.run_dir.clone() }
    }
}

/// The path of a socket, and the open directory that keeps it valid.
#[derive(Clone)]
struct SocketPath {
    path: PathBuf,
    _run_dir: RunDir,
}

/// A listener that removes its path when dropped.
struct BoundListener {
    listener: UnixListener,
    socket: SocketPath,
}

impl BoundListener {
    /// Replaces the socket of a killed process, and fails while the previous holder is alive.
    fn new(socket: &SocketPath) -> io::Result<Self> {
        // A live stream socket rejects a datagram socket with EPROTOTYPE, and never sees the attempt.
        let probe = UnixDatagram::unbound()?.connect(&socket.path);
        if probe.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
            std::fs::remove_file(&socket.path)?;
        }
        Ok(Self { listener: UnixListener::bind(&socket.path)?, socket: socket.clone() })
    }
}

impl Drop for BoundListener {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.socket.path);
    }
}

/// Yields `true` each time `establish` connects to the peer, and `false` when that connection ends.
fn watch_connection<M>(establish: impl Fn() -> M + Send + 'static) -> BoxStream<'static, bool>
where
    M: Future<Output = UnixStream> + Send + 'static,
{
    let next = move |connection: Option<UnixStream>| {
        let connecting = establish();
        async move {
            let Some(mut peer) = connection else { return Some((true, Some(connecting.await))) };
            closed(&mut peer).await;
            Some((false, None))
        }
    };
    stream::unfold(None, next).boxed()
}

async fn hold_socket(socket: SocketPath) -> Infallible {
    let mut peer = None;
    loop {
        // Fails while the previous process is still exiting.
        if let Ok(bound) = BoundListener::new(&socket) {
            hold_connections(&bound.listener, &mut peer).await;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Keeps the peer's latest connection in `peer` until the peer closes it. Returns when accepting fails.
async fn hold_connections(listener: &UnixListener, peer: &mut Option<UnixStream>) {
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                // There is only one peer, so a new connection means that the previous one is closed.
                Ok(stream) => *peer = Some(stream),
                Err(_) => return,
            },
            Some(()) = OptionFuture::from(peer.as_mut().map(closed)) => *peer = None,
        }
    }
}

/// Waits until the other instance closes `peer`.
async fn closed(peer: &mut UnixStream) {
    // No data is ever sent, so this waits for EOF.
    let _ = peer.read(&mut [0]).await;
}

async fn is_listening(socket: SocketPath) -> bool {
    UnixStream::connect(&socket.path).await.is_ok()
}

async fn connect_to_peer(socket: SocketPath) -> UnixStream {
    loop {
        match UnixStream::connect(&socket.path).await {
            Ok(stream) => return stream,
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

async fn accept_peer(socket: SocketPath) -> UnixStream {
    loop {
        if let Ok(bound) = BoundListener::new(&socket)
            && let Ok(stream) = bound.listener.accept().await
        {
            return stream;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::io::AsyncWriteExt;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    fn ip(last: u8) -> IpAddr {
        Ipv4Addr::new(10, 0, 0, last).into()
    }

    fn pair(dir: &tempfile::TempDir, slot: u8) -> InstancePair {
        InstancePair { slot, run_dir: RunDir::open(&dir.path().join("run"), None).unwrap() }
    }

    #[tokio::test]
    async fn replaces_only_a_dead_socket() {
        let dir = tempfile::tempdir().unwrap();
        let socket = pair(&dir, 0).socket_path("serves", &"ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", 0);
        drop(UnixDatagram::bind(&socket.path).unwrap());

        // A child that another test forks keeps the socket alive until its exec.
        let replaced = async {
            loop {
                match BoundListener::new(&socket) {
                    Ok(bound) => return bound,
                    Err(_) => sleep(Duration::from_millis(10)).await,
                }
            }
        };

        let live = tokio::time::timeout(TIMEOUT, replaced).await.unwrap();
        assert!(BoundListener::new(&socket).is_err() && is_listening(socket.clone()).await);

        drop(live);
        assert!(!socket.path.exists());
    }

    #[tokio::test]
    async fn releases_closed_connection() {
        let dir = tempfile::tempdir().unwrap();
        let socket = pair(&dir, 0).socket_path("calls", &ip(1), 0);

        let probe = async {
            let mut stream = connect_to_peer(socket.clone()).await;
            stream.shutdown().await.unwrap();
            closed(&mut stream).await;
        };

        tokio::select! {
            never = hold_socket(socket.clone()) => match never {},
            released = tokio::time::timeout(TIMEOUT, probe) => released.unwrap(),
        }
    }

    async fn next(events: &mut BoxStream<'static, bool>) -> Option<bool> {
        tokio::time::timeout(TIMEOUT, events.next()).await.unwrap()
    }

    #[tokio::test]
    async fn reports_peer_serving_changes() {
        let dir = tempfile::tempdir().unwrap();
        let a = pair(&dir, 0);
        let b = pair(&dir, 1);

        // Neither the instance's own socket nor one for another address counts.
        let mut own = a.advertise_serving(ip(1));
        let mut other_address = b.advertise_serving(ip(2));
        assert!(own.next().now_or_never().is_none() && other_address.next().now_or_never().is_none());

        let mut events = a.watch_peer_serving(ip(1));
        for _ in 0..2 {
            let mut advertisement = b.advertise_serving(ip(1));
            tokio::select! {
                event = next(&mut events) => assert_eq!(event, Some(true)),
                _ = advertisement.next() => panic!("the advertising stream must not yield"),
            }
            drop(advertisement);
            assert_eq!(next(&mut events).await, Some(false));
        }
    }

    #[tokio::test]
    async fn detects_peer_reading_same_file() {
        let dir = tempfile::tempdir().unwrap();
        let watch_both = || [0, 1].map(|slot| pair(&dir, slot).watch_peer_reader(Path::new("/endpoints.yaml")));
        let [mut a, mut b] = watch_both();
        assert_eq!(tokio::join!(next(&mut a), next(&mut b)), (Some(true), Some(true)));

        drop(b);
        assert_eq!(next(&mut a).await, Some(false));

        let [_, mut b] = watch_both();
        assert_eq!(tokio::join!(next(&mut a), next(&mut b)), (Some(true), Some(true)));

        drop(a);
        assert_eq!(next(&mut b).await, Some(false));
    }
}
