//! Transparent capture of the app's TCP, UDP and DNS traffic, which the guest kernel routes to the TUN device.
//!
//! ```text
//! port 53   -> resolver -> dns -> names   A queries get a synthetic address; SRV and TXT go to the supervisor
//! other TCP -> tcp -> nat                 SOCKS5 by name or address, then the SYN is passed to the relay's listener
//! inbound   -> tcp -> clients             the relay's connections to the app get their clients' addresses
//! other UDP -> udp                        one connection to the supervisor per flow
//! ```
//!
//! Capture provides compatibility, not enforcement. The supervisor decides a captured flow like any other request of
//! the guest, and an app that evades capture has no network.

pub(super) mod clients;
mod cluster;
mod context;
pub mod dns;
mod names;
pub mod nat;
mod resolver;
mod tcp;
mod udp;

use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::{Interval, interval};

use self::clients::ClientNat;
use self::context::Context;
use self::dns::NameServer;
pub(crate) use self::names::HOST_GATEWAY;
use self::tcp::TcpFlows;
use self::udp::UdpFlows;
use super::budget::ConnectionBudget;
use super::config::RelayConfig;
use super::outbound::listen_tcp;
use super::packet::{AddressPair, Segment};
use super::slots::SupervisorSlots;
use super::tun::Tun;
use crate::lock;

/// The name server that the guest's `resolv.conf` should list.
pub const RESOLVER: Ipv4Addr = Ipv4Addr::new(198, 19, 255, 253);
/// Interval between scans for expired flows.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// The captured flows and the tasks that serve them.
pub(super) struct Capture {
    context: Arc<Context>,
    tcp: Arc<TcpFlows>,
    udp: UdpFlows,
    connections: JoinSet<()>,
    queries: JoinSet<()>,
    expiry: Interval,
    /// Owns the listener's task.
    _acceptor: JoinSet<()>,
}

impl Capture {
    /// Starts the listener to which captured connections are redirected.
    pub(super) fn start(
        config: &RelayConfig,
        tun: Arc<Tun>,
        slots: Arc<SupervisorSlots>,
        budget: ConnectionBudget,
    ) -> io::Result<Self> {
        let dns = Mutex::new(NameServer::new(config.settings.real_addresses, config.synthetic_range()));
        let context = Arc::new(Context { tun, slots, budget, dns });

        let address = config.capture_addr();
        let tcp = TcpFlows::new(Arc::clone(&context), address, ClientNat::new(config));
        let mut acceptor = JoinSet::new();
        acceptor.spawn(Arc::clone(&tcp).accept(listen_tcp(address)?));

        Ok(Self {
            udp: UdpFlows::new(Arc::clone(&context)),
            context,
            tcp,
            connections: JoinSet::new(),
            queries: JoinSet::new(),
            expiry: interval(EXPIRY_INTERVAL),
            _acceptor: acceptor,
        })
    }

    pub(super) fn is_synthetic(&self, address: Ipv4Addr) -> bool {
        names::is_synthetic(address, lock(&self.context.dns).names.range)
    }

    pub(super) fn handle_tcp(&mut self, packet: &mut [u8], segment: &Segment) {
        self.tcp.handle(packet, segment, &mut self.connections);
    }

    pub(super) fn handle_udp(&mut self, addresses: AddressPair, payload: &[u8]) {
        if addresses.destination.port() == resolver::PORT {
            resolver::serve_datagram(&self.context, &mut self.queries, addresses, payload);
        } else {
            self.udp.send(addresses, payload);
        }
    }

    /// Waits for a task to end or for the expiry timer, and cleans up. Cancel safe.
    pub(super) async fn maintain(&mut self) {
        tokio::select! {
            Some(_) = self.connections.join_next() => {}
            Some(_) = self.queries.join_next() => {}
            Some(()) = self.udp.join_next() => {}
            _ = self.expiry.tick() => self.expire(Instant::now()),
        }
    }

    /// Closes the UDP flows once they have sent their queues. Unlike TCP, they do not end with the app's sockets.
    pub(super) fn close_udp(&mut self) {
        self.udp.close_all();
    }

    fn expire(&mut self, now: Instant) {
        // An app that has a flow to an address may reconnect to it without another query.
        for address in [self.tcp.expire(now), self.udp.expire(now)].concat() {
            lock(&self.context.dns).names.name_of(address, now);
        }
    }
}
