//! Captured TCP connections. Each is requested from the supervisor with SOCKS5 while its SYN is held, so the app's
//! `connect` succeeds only if the supervisor has opened the tunnel.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nova_proto::framed::Channel;
use nova_proto::hello::HelloKind;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::clients::ClientNat;
use super::context::{Context, write_and_flush};
use super::nat::{Action, NatTable, Rejection};
use super::resolver;
use crate::lock;
use crate::relay::copy::copy;
use crate::relay::outbound::ACCEPT_RETRY_DELAY;
use crate::relay::packet::{self, Segment};
use crate::relay::slots::LoadGuard;
use crate::relay::stream::Stream;

/// Timeout for a permit, and for the supervisor's reply. The supervisor gives up on an upstream after 30 seconds.
const DECISION_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the handshake between the app and the listener, including retransmissions.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);

/// A SOCKS5 greeting without authentication, and the start of a CONNECT request for a name (RFC 1928).
const SOCKS_PREFIX: [u8; 7] = [5, 1, 0, 5, 1, 0, 3];
/// Length of the supervisor's method selection and reply, and the offset of the reply code in them.
const SOCKS_REPLY_LEN: usize = 12;
const SOCKS_CODE_OFFSET: usize = 3;
const SUCCEEDED: u8 = 0;
const NOT_ALLOWED: u8 = 2;
const CONNECTION_REFUSED: u8 = 5;

/// All captured TCP connections.
pub(super) struct TcpFlows {
    context: Arc<Context>,
    table: Mutex<NatTable<oneshot::Sender<TcpStream>>>,
    clients: Option<ClientNat>,
}

impl TcpFlows {
    pub(super) fn new(context: Arc<Context>, listener: SocketAddrV4, clients: Option<ClientNat>) -> Arc<Self> {
        Arc::new(Self { context, table: Mutex::new(NatTable::new(listener)), clients })
    }

    /// Handles a segment from the device. A new connection is served by a task in `tasks`.
    pub(super) fn handle(self: &Arc<Self>, packet: &mut [u8], segment: &Segment, tasks: &mut JoinSet<()>) {
        if let Some(addresses) = self.clients.and_then(|clients| clients.translate(segment))
            && !lock(&self.table).contains(segment.addresses)
        {
            packet::rewrite_tcp(packet, addresses);
            return self.context.tun.write_offloaded(packet);
        }

        let action = lock(&self.table).translate(packet, segment, Instant::now());
        match action {
            Action::Forward => self.context.tun.write_offloaded(packet),
            Action::Reply(reply) => self.context.tun.write(&reply),
            Action::Drop => {}
            Action::Decide(alias) => {
                tasks.spawn(Arc::clone(self).serve(alias, segment.addresses.destination));
            }
        }
    }

    /// Passes each accepted connection to the task of its flow, forever. Any other connection is reset.
    pub(super) async fn accept(self: Arc<Self>, listener: TcpListener) {
        loop {
            let Ok((app, SocketAddr::V4(peer))) = listener.accept().await else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };

            let unclaimed = match lock(&self.table).accept(peer) {
                Some(waiter) => waiter.send(app).err(),
                None => Some(app),
            };

            if let Some(app) = unclaimed {
                Stream::Tcp(app).reset_on_drop();
            }
        }
    }

    /// Removes expired flows and returns the destinations of the others.
    pub(super) fn expire(&self, now: Instant) -> Vec<Ipv4Addr> {
        let mut table = lock(&self.table);
        table.expire(now);
        table.destinations().collect()
    }

    async fn serve(self: Arc<Self>, alias: SocketAddrV4, destination: SocketAddrV4) {
        if let Err(rejection) = self.connect_and_copy(alias, destination).await
            && let Some(reply) = lock(&self.table).reject(alias, rejection)
        {
            self.context.tun.write(&reply);
        }
        lock(&self.table).release(alias, Instant::now());
    }

    async fn connect_and_copy(&self, alias: SocketAddrV4, destination: SocketAddrV4) -> Result<(), Rejection> {
        let context = &*self.context;
        let permit = timeout(DECISION_TIMEOUT, context.budget.outbound()).await;
        let _permit = permit.map_err(|_| Rejection::NetworkUnreachable)?;

        if destination.port() == resolver::PORT {
            if let Some(app) = self.handshake(alias).await {
                resolver::serve_stream(context, app).await;
            }
            return Ok(());
        }

        let host = context.host_of(*destination.ip()).ok_or(Rejection::HostUnreachable)?;
        let opened = timeout(DECISION_TIMEOUT, open_tunnel(context, &host, destination.port())).await;
        let (link, _guard) = opened.map_err(|_| Rejection::HostUnreachable)??;
        let unflushed = context.budget.flush_guard();

        if let Some(app) = self.handshake(alias).await {
            copy(Stream::Tcp(app), link, unflushed).await;
        }

        Ok(())
    }

    /// Releases the held SYN and returns the app's connection, unless the app has given up.
    async fn handshake(&self, alias: SocketAddrV4) -> Option<TcpStream> {
        let (waiter, accepted) = oneshot::channel();
        let syn = lock(&self.table).admit(alias, waiter)?;
        self.context.tun.write_offloaded(&syn);
        let app = timeout(HANDSHAKE_TIMEOUT, accepted).await.ok()?.ok()?;
        // Both ends forward data as they read it, so Nagle's algorithm would only add latency.
        let _ = app.set_nodelay(true);
        Some(app)
    }
}

async fn open_tunnel(context: &Context, host: &str, port: u16) -> Result<(Channel<Stream>, LoadGuard), Rejection> {
    let unreachable = |error: io::Error| {
        tracing::debug!(%error, "rejected app connection: supervisor is unreachable");
        Rejection::NetworkUnreachable
    };

    let host_len = u8::try_from(host.len()).map_err(|_| Rejection::HostUnreachable)?;
    let request = [&SOCKS_PREFIX[..], &[host_len], host.as_bytes(), &port.to_be_bytes()].concat();
    let (mut link, guard) = context.slots.open(HelloKind::Proxy, "").await.map_err(unreachable)?;
    write_and_flush(&mut link, &request).await.map_err(unreachable)?;
    let mut reply = [0; SOCKS_REPLY_LEN];
    link.read_exact(&mut reply).await.map_err(unreachable)?;

    match reply[SOCKS_CODE_OFFSET] {
        SUCCEEDED => Ok((link, guard)),
        NOT_ALLOWED | CONNECTION_REFUSED => Err(Rejection::Refused),
        _ => Err(Rejection::HostUnreachable),
    }
}
