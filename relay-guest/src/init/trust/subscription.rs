//! Subscribes to the interception CAs of each supervisor instance, reconnecting when an instance restarts.
//!
//! Every instance has its own CAs unless a shared intermediate signs them all.

use std::io;
use std::time::Duration;

use nova_proto::guest::GuestConfig;
use nova_proto::hello::HelloKind;
use nova_proto::trust::{self, INSTALLED, NOT_INSTALLED};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::relay::slots::SupervisorSlots;

/// Timeout for the first update on a connection, and for completing any update once it has started.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(2);
/// Initial and maximum reconnect delay. The maximum is low because intercepted requests through a restarted instance
/// fail until its CA has been fetched.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// CA updates from all supervisor instances, with one task per instance.
#[derive(Debug)]
pub(super) struct CaSubscription {
    updates: mpsc::Receiver<CaUpdate>,
    /// Dropping the set aborts the tasks.
    _tasks: JoinSet<()>,
}

/// A CA update from one instance, which sends no further update until this one is acknowledged.
#[derive(Debug)]
pub(super) struct CaUpdate {
    pub(super) port: u32,
    /// The certificates, which are empty if nothing is intercepted.
    pub(super) pem: String,
    ack: oneshot::Sender<bool>,
}

impl CaSubscription {
    pub(super) fn start(config: &GuestConfig) -> Self {
        let (updates_tx, updates) = mpsc::channel(config.relay.host_ports.len().max(1));
        let mut tasks = JoinSet::new();
        for port in &config.relay.host_ports {
            let slots = SupervisorSlots::new(
                config.relay.link.clone(),
                config.relay.boot_token,
                config.relay.framing(),
                &[*port],
            );
            tasks.spawn(subscribe(slots, *port, updates_tx.clone()));
        }
        Self { updates, _tasks: tasks }
    }

    pub(super) async fn next(&mut self) -> Option<CaUpdate> {
        self.updates.recv().await
    }
}

impl CaUpdate {
    /// Tells the instance whether the certificates were installed.
    pub(super) fn ack(self, installed: bool) {
        // If the connection has closed, the update is sent again after reconnecting.
        let _ = self.ack.send(installed);
    }
}

async fn subscribe(slots: SupervisorSlots, port: u32, updates_tx: mpsc::Sender<CaUpdate>) {
    let mut delay = BACKOFF.0;
    loop {
        let mut received_update = false;
        // Every error is retried.
        let _ = receive_updates(&slots, port, &updates_tx, &mut received_update).await;

        if received_update {
            delay = BACKOFF.0;
        }

        sleep(delay).await;
        delay = (delay * 2).min(BACKOFF.1);
    }
}

/// Receives updates until the connection fails.
async fn receive_updates(
    slots: &SupervisorSlots,
    port: u32,
    updates_tx: &mpsc::Sender<CaUpdate>,
    received_update: &mut bool,
) -> io::Result<()> {
    let (mut stream, _counted) = slots.open(HelloKind::Trust, "").await?;
    let mut head = timeout(UPDATE_TIMEOUT, stream.read_u32()).await??;
    loop {
        let pem = timeout(UPDATE_TIMEOUT, read_pem(&mut stream, head)).await??;
        *received_update = true;
        let (ack, installed) = oneshot::channel();
        updates_tx.send(CaUpdate { port, pem, ack }).await.map_err(io::Error::other)?;

        let installed = installed.await.map_err(io::Error::other)?;
        let send_ack = async {
            stream.write_all(&[if installed { INSTALLED } else { NOT_INSTALLED }]).await?;
            stream.flush().await
        };

        timeout(UPDATE_TIMEOUT, send_ack).await??;

        // No timeout: updates can be weeks apart, and a disconnect is detected immediately.
        head = stream.read_u32().await?;
    }
}

async fn read_pem(stream: &mut (impl AsyncRead + Unpin), head: u32) -> io::Result<String> {
    let mut pem = vec![0; trust::parse_header(head.to_be_bytes()).map_err(io::Error::other)?];
    stream.read_exact(&mut pem).await?;
    String::from_utf8(pem).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use nova_proto::frame::Framing;
    use nova_proto::ids::BootToken;
    use tokio::net::UnixListener;
    use tokio::time::Instant;

    use super::*;
    use crate::init::trust::TrustRefresher;
    use nova_proto::guest::HostLink;

    #[tokio::test(start_paused = true)]
    async fn reconnects_promptly_after_long_outage() {
        let dir = tempfile::tempdir().unwrap();
        let link = HostLink::Unix { dir: dir.path().to_owned() };
        let (updates_tx, _updates) = mpsc::channel(1);
        tokio::spawn(subscribe(
            SupervisorSlots::new(link, BootToken([7; 16]), Framing::Raw, &[15001]),
            15001,
            updates_tx,
        ));
        sleep(Duration::from_secs(600)).await;
        let instance = UnixListener::bind(dir.path().join("host_15001")).unwrap();
        let restarted_at = Instant::now();
        instance.accept().await.unwrap();
        assert!(restarted_at.elapsed() < Duration::from_secs(1), "{:?}", restarted_at.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn absent_instance_delays_start_only_briefly() {
        let (updates_tx, updates) = mpsc::channel(1);
        updates_tx.send(CaUpdate { port: 15002, pem: String::new(), ack: oneshot::channel().0 }).await.unwrap();
        let subscription = CaSubscription { updates, _tasks: JoinSet::new() };
        let mut refresher = TrustRefresher::new(subscription);
        let start = Instant::now();
        assert_eq!(refresher.initial_updates(2, Duration::from_secs(5)).await.len(), 1);
        assert!(start.elapsed() < Duration::from_secs(1), "{:?}", start.elapsed());
    }
}
