//! Captured UDP flows. Each pair of addresses gets its own connection to the supervisor, which decides it once.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use etherparse::icmpv4::DestUnreachableHeader;
use nova_proto::hello::{HelloKind, HelloStatus};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::context::{Context, push_message, read_message, write_and_flush};
use crate::lock;
use crate::relay::budget::FlushGuard;
use crate::relay::packet::{self, AddressPair};

/// Maximum number of open flows. A new one closes the least recently used, since the relay cannot see the app close a
/// socket.
const MAX_FLOWS: usize = 192;
/// Maximum number of connections to the supervisor, which allows 256. Closing flows have one too.
const MAX_LINKS: usize = 240;
/// Maximum number of flows, including those that are closing. The datagrams of further flows are dropped.
const MAX_TASKS: usize = 512;
/// Size from which a flow's queue drops datagrams, in bytes.
const MAX_QUEUE_LEN: usize = 128 * 1024;
/// Time without a datagram in either direction after which a flow is closed. It is shorter than the supervisor's two
/// minutes, because a datagram is lost if it crosses the supervisor's close.
const IDLE_TIMEOUT: Duration = Duration::from_secs(110);
/// Timeout for a permit and the supervisor's decision.
const DECISION_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the supervisor to read queued datagrams, and to close its side of a flow.
const LINK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long new flows to a destination fail without a new decision. Short, so that a new rule takes effect promptly.
const REJECTION_TTL: Duration = Duration::from_secs(2);
/// Maximum number of cached rejections.
const MAX_REJECTIONS: usize = 1024;

/// All captured UDP flows.
pub(super) struct UdpFlows {
    context: Arc<Context>,
    flows: HashMap<AddressPair, Arc<Flow>>,
    /// Each task returns its flow and whether the supervisor allowed it.
    tasks: JoinSet<(Arc<Flow>, bool)>,
    links: Arc<Semaphore>,
    /// The expiry time of each cached rejection.
    rejections: HashMap<SocketAddrV4, Instant>,
}

struct Flow {
    addresses: AddressPair,
    state: Mutex<FlowState>,
    changed: Notify,
}

struct FlowState {
    /// Datagrams for the supervisor, each prefixed with its length.
    queue: Vec<u8>,
    last_used: Instant,
    /// Whether the flow ends once the queue is empty.
    is_closing: bool,
}

impl UdpFlows {
    pub(super) fn new(context: Arc<Context>) -> Self {
        let links = Arc::new(Semaphore::new(MAX_LINKS));
        Self { context, flows: HashMap::new(), tasks: JoinSet::new(), links, rejections: HashMap::new() }
    }

    /// Queues a datagram from the app, opening a flow if necessary.
    pub(super) fn send(&mut self, addresses: AddressPair, payload: &[u8]) {
        let now = Instant::now();
        if let Some(flow) = self.flows.get(&addresses) {
            flow.push(payload, now);
        } else if self.rejections.get(&addresses.destination).is_some_and(|expiry| now < *expiry) {
            self.report_unreachable(addresses);
        } else if self.tasks.len() < MAX_TASKS {
            if self.flows.len() >= MAX_FLOWS {
                self.close_least_recently_used();
            }

            let state = Mutex::new(FlowState { queue: Vec::new(), last_used: now, is_closing: false });
            let flow = Arc::new(Flow { addresses, state, changed: Notify::new() });
            flow.push(payload, now);
            self.flows.insert(addresses, Arc::clone(&flow));
            self.spawn(flow);
        }
    }

    /// Waits for a flow to end and cleans up after it. Returns `None` if there are no flows. Cancel safe.
    pub(super) async fn join_next(&mut self) -> Option<()> {
        let Ok((flow, was_allowed)) = self.tasks.join_next().await? else { return Some(()) };
        let addresses = flow.addresses;

        if was_allowed && !lock(&flow.state).queue.is_empty() {
            // These datagrams arrived while the supervisor was closing the flow.
            self.spawn(flow);
            return Some(());
        }

        if self.flows.get(&addresses).is_some_and(|current| Arc::ptr_eq(current, &flow)) {
            self.flows.remove(&addresses);
        }

        if !was_allowed {
            if self.rejections.len() >= MAX_REJECTIONS {
                self.rejections.clear();
            }
            self.rejections.insert(addresses.destination, Instant::now() + REJECTION_TTL);
            self.report_unreachable(addresses);
        }

        Some(())
    }

    /// Closes idle flows and returns the destinations of the others.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<Ipv4Addr> {
        self.rejections.retain(|_, expiry| now < *expiry);
        for (_, flow) in self.flows.extract_if(|_, flow| now >= flow.last_used() + IDLE_TIMEOUT) {
            flow.close();
        }

        self.flows.keys().map(|addresses| *addresses.destination.ip()).collect()
    }

    /// Closes every flow once it has sent its queue.
    pub(super) fn close_all(&mut self) {
        for (_, flow) in self.flows.drain() {
            flow.close();
        }
    }

    fn close_least_recently_used(&mut self) {
        let oldest = self.flows.values().min_by_key(|flow| flow.last_used()).map(|flow| flow.addresses);
        if let Some(flow) = oldest.and_then(|addresses| self.flows.remove(&addresses)) {
            flow.close();
        }
    }

    fn spawn(&mut self, flow: Arc<Flow>) {
        let context = Arc::clone(&self.context);
        let links = Arc::clone(&self.links);
        let unflushed = context.budget.flush_guard();
        self.tasks.spawn(async move {
            let _link = links.acquire().await;
            let was_allowed = flow.serve(&context, unflushed).await.is_ok();
            (flow, was_allowed)
        });
    }

    /// Makes the next call on the app's socket fail with `ECONNREFUSED`, if it is connected.
    fn report_unreachable(&self, addresses: AddressPair) {
        self.context.tun.write(&packet::unreachable(&packet::datagram(addresses, &[]), DestUnreachableHeader::Port));
    }
}

impl Flow {
    fn push(&self, payload: &[u8], now: Instant) {
        let mut state = lock(&self.state);
        state.last_used = now;
        if state.queue.len() < MAX_QUEUE_LEN {
            push_message(&mut state.queue, payload);
            self.changed.notify_one();
        }
    }

    fn close(&self) {
        lock(&self.state).is_closing = true;
        self.changed.notify_one();
    }

    fn last_used(&self) -> Instant {
        lock(&self.state).last_used
    }

    /// Relays datagrams until either side closes the flow. Fails only if the flow could not be opened.
    async fn serve(&self, context: &Context, unflushed: FlushGuard) -> io::Result<()> {
        let destination = self.addresses.destination;
        let host = context.host_of(*destination.ip()).ok_or(io::ErrorKind::HostUnreachable)?;
        let open = async {
            let permit = context.budget.outbound().await;
            let (mut link, guard) =
                context.slots.open(HelloKind::Udp, &format!("{host}:{}", destination.port())).await?;
            match HelloStatus::from_byte(link.read_u8().await?) {
                Some(HelloStatus::Ok) => Ok((link, guard, permit)),
                _ => Err(io::Error::from(io::ErrorKind::ConnectionRefused)),
            }
        };

        let (link, _guard, _permit) = timeout(DECISION_TIMEOUT, open).await??;
        let (reader, writer) = tokio::io::split(link);
        let mut replies = pin!(self.receive(context, reader));
        tokio::select! {
            // Takes the queue first, so that a supervisor that closes every flow at once causes no endless retries.
            biased;
            _ = self.send_queued(writer) => {
                drop(unflushed);
                let _ = timeout(LINK_TIMEOUT, replies).await;
            }
            () = &mut replies => {}
        }

        Ok(())
    }

    async fn send_queued(&self, mut link: impl AsyncWrite + Unpin) -> io::Result<()> {
        loop {
            let (datagrams, is_closing) = {
                let mut state = lock(&self.state);
                (std::mem::take(&mut state.queue), state.is_closing)
            };
            if !datagrams.is_empty() {
                timeout(LINK_TIMEOUT, write_and_flush(&mut link, &datagrams)).await??;
            } else if is_closing {
                return timeout(LINK_TIMEOUT, link.shutdown()).await?;
            } else {
                self.changed.notified().await;
            }
        }
    }

    /// Delivers the upstream's datagrams to the app until the supervisor closes the flow.
    async fn receive(&self, context: &Context, mut link: impl AsyncRead + Unpin) {
        while let Ok(payload) = read_message(&mut link).await {
            lock(&self.state).last_used = Instant::now();
            context.tun.write(&packet::datagram(self.addresses.reversed(), &payload));
        }
    }
}
