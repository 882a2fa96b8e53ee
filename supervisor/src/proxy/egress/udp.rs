//! UDP flows. Each guest connection carries the datagrams for one destination, prefixed with their length.
//!
//! ```text
//! hello -> decide(opaque, udp) -> flow limit -> dial -> status byte -> datagrams, until closed, idle or revoked
//! ```
//!
//! An ICMP error does not end a flow. It is easy to forge, and a client such as statsd would otherwise cause a new
//! flow, with its audit records, for every datagram while the server is down.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use nova_audit::{DetailCode, PublicReason, Reason};
use nova_engine::input::Input;
use nova_model::host::Authority;
use nova_proto::hello::HelloStatus;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::Instrument;

use super::GuestConnection;
use super::route::authorized;
use crate::audit::Record;
use crate::authz::{Permit, until_revoked};
use crate::cause::log_cause;
use crate::conn::CloseWatcher;
use crate::dial::UdpUpstream;
use crate::endpoint::EndpointStage;
use crate::endpoint::bandwidth::BandwidthLimiter;
use crate::limits::flow::Flow;
use crate::net::stream::{Stream, write_and_flush};
use crate::net::udp::PeerSocket;
use crate::proxy::copy::CopyLimits;

/// Closes a flow without datagrams for this long, which is the minimum for NAT mappings (RFC 4787, section 4.3).
const IDLE_TIMEOUT: Duration = Duration::from_mins(2);
/// Idle timeout of a flow opened during a drain. Flows have no end of their own, and hold up the drain.
const DRAINING_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Size of the IPv4 and UDP headers. They are charged as bandwidth, so that empty datagrams are limited too.
const HEADER_BYTES: usize = 28;

/// Serves one flow to `target`, which is `host:port`.
pub(super) async fn serve(guest: Rc<GuestConnection>, mut stream: Stream, target: &str) {
    guest.wait_for_audit_budget().await;
    let mut record = guest.open_record();
    let span = record.span();
    let (permit, _reservation, (socket, _capacity)) = match open(&guest, target, &mut record).instrument(span).await {
        Ok(opened) => opened,
        Err(reason) => {
            drop(record);
            guest.set_close_reason(reason);
            guest.throttle_denial().await;
            let status =
                if reason.public() == PublicReason::Denied { HelloStatus::Denied } else { HelloStatus::Refused };

            // The guest may have left already.
            let _ = write_and_flush(&mut stream, &[status as u8]).await;
            return;
        }
    };

    record.write_open();
    let mut record = record.into_sent();
    let flow = UdpFlow::new(&guest, socket);
    let close_reason = flow.run(&guest, &permit, stream).await;

    if flow.has_undelivered.get() {
        record.set_detail(DetailCode::UdpUndelivered);
    }

    record.add_bytes(flow.bytes_sent.get(), flow.bytes_received.get());
    record.set_close_reason(close_reason);
    guest.set_close_reason(close_reason);
}

async fn open<'g>(
    guest: &'g GuestConnection,
    target: &str,
    record: &mut Record,
) -> Result<(Permit, SemaphorePermit<'g>, UdpUpstream), Reason> {
    let Ok((host, Some(port))) = Authority::parse(target).map(|target| (target.host().clone(), target.port())) else {
        record.deny(Reason::BadDestination);
        return Err(Reason::BadDestination);
    };

    guest.wait_for_addresses(&host, port, true).await;
    guest.require_addresses(&host, port, true, record)?;

    let host = guest.without_search_domain(host);
    let route = guest.route(&host, port, true, record);
    let (host, port) = authorized(route.as_deref(), &host, port);
    let permit =
        guest.egress.decider.decide(Input::egress_udp(&*guest.workload, host, port), record)?.with_route(route);

    let Ok(reservation) = guest.endpoint.udp_flows.try_acquire() else {
        record.deny(Reason::LimitConnections);
        record.set_detail(DetailCode::UdpFlows);
        return Err(Reason::LimitConnections);
    };

    guest.mark_active();
    let upstream = guest.egress.dialer.connect_udp(&permit, &guest.endpoint, record).await;
    Ok((permit, reservation, upstream.inspect_err(|reason| record.fail(*reason))?))
}

/// An open flow, shared by its two directions.
struct UdpFlow {
    socket: PeerSocket,
    limits: CopyLimits,
    last_active: Cell<Instant>,
    bytes_sent: Cell<u64>,
    bytes_received: Cell<u64>,
    has_undelivered: Cell<bool>,
}

impl UdpFlow {
    fn new(guest: &GuestConnection, socket: PeerSocket) -> Self {
        Self {
            socket,
            limits: CopyLimits::new(&guest.endpoint, &guest.spec, Flow::FromGuest, None),
            last_active: Cell::new(Instant::now()),
            bytes_sent: Cell::new(0),
            bytes_received: Cell::new(0),
            has_undelivered: Cell::new(false),
        }
    }

    /// Forwards datagrams and returns the reason why the flow ended.
    async fn run(&self, guest: &GuestConnection, permit: &Permit, stream: Stream) -> Reason {
        let mut close_watcher = CloseWatcher::new(&guest.endpoint, &guest.egress.policy);
        let mut stage = guest.endpoint.watch_stage();
        let is_draining = *stage.borrow() >= EndpointStage::Draining;
        let longest = if is_draining { DRAINING_IDLE_TIMEOUT } else { IDLE_TIMEOUT };
        let idle_timeout = self.limits.idle.timeout.map_or(longest, |timeout| timeout.min(longest));
        let (reader, writer) = tokio::io::split(stream);

        // Forwarding comes last, because a busy flow exhausts the cooperative budget of its task.
        let error = tokio::select! {
            biased;
            reason = until_revoked(&mut close_watcher, &guest.egress.decider, permit, &guest.endpoint) => return reason,
            _ = stage.wait_for(|stage| *stage >= EndpointStage::Draining), if !is_draining => return Reason::Draining,
            () = self.until_idle(idle_timeout) => return Reason::IdleTimeout,
            error = self.forward(reader, writer) => error,
        };

        if error.kind() == io::ErrorKind::UnexpectedEof {
            return Reason::Done;
        }

        log_cause!(&error, "UDP flow failed");
        Reason::Reset
    }

    async fn until_idle(&self, timeout: Duration) {
        while self.last_active.get() + timeout > Instant::now() {
            sleep_until(self.last_active.get() + timeout).await;
        }
    }

    /// Forwards in both directions until the connection to the guest ends.
    async fn forward(&self, reader: impl AsyncRead + Unpin, writer: impl AsyncWrite + Unpin) -> io::Error {
        // Not biased, so that neither direction can starve the other.
        tokio::select! {
            Err(error) = self.forward_from_guest(reader) => error,
            Err(error) = self.forward_to_guest(writer) => error,
        }
    }

    async fn forward_from_guest(&self, mut reader: impl AsyncRead + Unpin) -> io::Result<()> {
        loop {
            let mut datagram = vec![0; usize::from(reader.read_u16().await?)];
            reader.read_exact(&mut datagram).await?;
            self.throttle(&self.limits.up, datagram.len()).await;

            if self.socket.send(&datagram).await.is_err() {
                self.has_undelivered.set(true);
                // The error usually concerns an earlier datagram.
                if self.socket.send(&datagram).await.is_err() {
                    continue;
                }
            }

            self.bytes_sent.update(|bytes| bytes + datagram.len() as u64);
        }
    }

    async fn forward_to_guest(&self, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
        write_and_flush(&mut writer, &[HelloStatus::Ok as u8]).await?;
        let encode = |datagram: &[u8]| {
            let len = u16::try_from(datagram.len()).unwrap_or(u16::MAX);
            ([&len.to_be_bytes()[..], datagram].concat(), len)
        };

        loop {
            let Ok((frame, len)) = self.socket.receive(encode).await else {
                self.has_undelivered.set(true);
                continue;
            };
            self.throttle(&self.limits.down, len.into()).await;
            write_and_flush(&mut writer, &frame).await?;
            self.bytes_received.update(|bytes| bytes + u64::from(len));
        }
    }

    /// Waits until the bandwidth limit admits a datagram of `len` bytes. The wait does not count as idle time.
    async fn throttle(&self, limiter: &BandwidthLimiter, len: usize) {
        let delay = limiter.charge(HEADER_BYTES + len);
        self.last_active.update(|last| last.max(Instant::now() + delay));
        if !delay.is_zero() {
            sleep(delay).await;
        }
    }
}
