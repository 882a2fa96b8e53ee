//! Translates the app's TCP connections into connections to the relay's listener. Sans-io.
//!
//! The guest kernel runs both ends of each connection. Every flow gets an alias, by which the listener recognizes it.
//!
//! ```text
//! app -> destination    becomes   alias -> listener
//! listener -> alias     becomes   destination -> app
//!
//! SYN -> Held --admit--> Open --another SYN for the same addresses--> Replaced
//!            \--reject--> Rejected
//! ```

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant};

use etherparse::icmpv4::DestUnreachableHeader;

use crate::relay::packet::{self, AddressPair, Segment};

/// Maximum number of flows in any state. Further SYNs are dropped, as by a full listen backlog.
const MAX_FLOWS: usize = 32_768;
/// Aliases are the upper 32,768 ports of 128 addresses, used in turn so that none is still in `TIME_WAIT`.
const FIRST_ALIAS: u32 = Ipv4Addr::new(198, 19, 255, 0).to_bits();
/// Idle timeout of a released flow that has ended. It covers retransmissions of the SYN or FIN.
const ENDED_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle timeout of a released flow whose data the app has yet to read. The kernel probes the window every two minutes.
const UNREAD_TIMEOUT: Duration = Duration::from_mins(3);
/// Minimum interval between scans of a full table.
const PURGE_INTERVAL: Duration = Duration::from_millis(100);

/// The next step for a segment.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Write the rewritten packet back to the device.
    Forward,
    /// The SYN of a new flow is being held. Admit or reject the flow with this alias, and finally release it.
    Decide(SocketAddrV4),
    /// Write this packet to the device instead.
    Reply(Vec<u8>),
    Drop,
}

/// The error that the app's `connect` returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// `ECONNREFUSED`
    Refused,
    /// `EHOSTUNREACH`
    HostUnreachable,
    /// `ENETUNREACH`
    NetworkUnreachable,
}

/// The captured TCP flows. A `T` waits for the listener to accept each admitted flow.
#[derive(Debug)]
pub struct NatTable<T> {
    listener: SocketAddrV4,
    /// Flows by alias.
    flows: HashMap<SocketAddrV4, Flow<T>>,
    /// The alias of the latest flow for each of the app's address pairs.
    aliases: HashMap<AddressPair, SocketAddrV4>,
    next_alias: u32,
    purged_at: Option<Instant>,
}

#[derive(Debug)]
struct Flow<T> {
    syn: Segment,
    state: State<T>,
    /// Whether the relay is done with the flow. Its closed socket may still be sending.
    is_released: bool,
    /// Whether the flow can deliver no more data to the app.
    has_ended: bool,
    last_seen: Instant,
}

#[derive(Debug)]
enum State<T> {
    /// Holds the SYN packet.
    Held(Vec<u8>),
    /// Holds the reply to the SYN, for retransmissions.
    Rejected(Vec<u8>),
    /// Holds the waiter until the connection is accepted.
    Open(Option<T>),
    Replaced,
}

impl<T> NatTable<T> {
    pub fn new(listener: SocketAddrV4) -> Self {
        Self { listener, flows: HashMap::new(), aliases: HashMap::new(), next_alias: 0, purged_at: None }
    }

    /// Handles `packet`, which must have parsed as `segment`.
    pub fn translate(&mut self, packet: &mut [u8], segment: &Segment, now: Instant) -> Action {
        let AddressPair { source, destination } = segment.addresses;
        let is_from_app = source != self.listener;
        let alias = if is_from_app { self.aliases.get(&segment.addresses).copied() } else { Some(destination) };
        let flow = alias.and_then(|alias| Some((alias, self.flows.get_mut(&alias)?)));
        let is_retransmission = flow.as_ref().is_some_and(|(_, flow)| flow.syn.sequence == segment.sequence);

        if is_from_app && segment.syn && segment.ack.is_none() && !is_retransmission {
            return self.hold(packet, segment, now);
        }

        let Some((alias, flow)) = flow else { return reset(segment) };
        match &mut flow.state {
            State::Held(_) => return Action::Drop,
            State::Rejected(reply) if segment.syn => return Action::Reply(reply.clone()),
            State::Rejected(_) | State::Replaced => return reset(segment),
            // The response to a SYN-ACK if the app has stopped waiting: there will be nothing to accept.
            State::Open(waiter) if segment.rst && segment.ack.is_none() => *waiter = None,
            State::Open(_) => {}
        }

        flow.has_ended |= segment.rst || segment.fin && !is_from_app;
        flow.last_seen = now;
        let to_listener = AddressPair { source: alias, destination: self.listener };
        packet::rewrite_tcp(packet, if is_from_app { to_listener } else { flow.syn.addresses.reversed() });
        Action::Forward
    }

    /// Lets a held flow connect, and returns its rewritten SYN. Returns `None` if the flow has been replaced.
    pub fn admit(&mut self, alias: SocketAddrV4, waiter: T) -> Option<Vec<u8>> {
        let flow = self.flows.get_mut(&alias)?;
        let State::Held(syn) = &mut flow.state else { return None };
        let mut syn = std::mem::take(syn);
        flow.state = State::Open(Some(waiter));
        packet::rewrite_tcp(&mut syn, AddressPair { source: alias, destination: self.listener });
        Some(syn)
    }

    /// Fails a held flow, and returns the packet that tells the app. Returns `None` if the flow has been replaced.
    pub fn reject(&mut self, alias: SocketAddrV4, rejection: Rejection) -> Option<Vec<u8>> {
        let flow = self.flows.get_mut(&alias)?;
        let State::Held(syn) = &flow.state else { return None };
        let reply = match rejection {
            Rejection::Refused => packet::reset(&flow.syn),
            Rejection::HostUnreachable => packet::unreachable(syn, DestUnreachableHeader::Host),
            Rejection::NetworkUnreachable => packet::unreachable(syn, DestUnreachableHeader::Network),
        };

        flow.state = State::Rejected(reply.clone());
        flow.has_ended = true;
        Some(reply)
    }

    /// Returns the waiter for a connection that the listener accepted from `peer`, if that is an admitted flow.
    pub fn accept(&mut self, peer: SocketAddrV4) -> Option<T> {
        let State::Open(waiter) = &mut self.flows.get_mut(&peer)?.state else { return None };
        waiter.take()
    }

    /// Lets a flow expire.
    pub fn release(&mut self, alias: SocketAddrV4, now: Instant) {
        if let Some(flow) = self.flows.get_mut(&alias) {
            flow.is_released = true;
            flow.last_seen = now;
        }
    }

    /// Removes released flows that have timed out.
    pub fn expire(&mut self, now: Instant) {
        self.remove_released(ENDED_TIMEOUT, now);
    }

    /// Returns whether the app has a flow with these addresses.
    pub(super) fn contains(&self, addresses: AddressPair) -> bool {
        self.aliases.contains_key(&addresses)
    }

    /// Returns the destination address of every flow.
    pub(super) fn destinations(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.aliases.keys().map(|addresses| *addresses.destination.ip())
    }

    fn hold(&mut self, packet: &[u8], syn: &Segment, now: Instant) -> Action {
        // Only TCP Fast Open puts data in a SYN, and the kernel retransmits the SYN without it.
        if syn.payload_len > 0 || !self.make_room(now) {
            return Action::Drop;
        }

        let alias = self.unused_alias();
        if let Some(previous) = self.aliases.insert(syn.addresses, alias).and_then(|old| self.flows.get_mut(&old)) {
            previous.state = State::Replaced;
            previous.has_ended = true;
        }

        let state = State::Held(packet.to_vec());
        self.flows.insert(alias, Flow { syn: *syn, state, is_released: false, has_ended: false, last_seen: now });
        Action::Decide(alias)
    }

    fn make_room(&mut self, now: Instant) -> bool {
        if self.flows.len() >= MAX_FLOWS && self.purged_at.is_none_or(|purged_at| now >= purged_at + PURGE_INTERVAL) {
            self.purged_at = Some(now);
            self.remove_released(Duration::ZERO, now);
        }
        self.flows.len() < MAX_FLOWS
    }

    fn remove_released(&mut self, ended_timeout: Duration, now: Instant) {
        self.flows.retain(|_, flow| {
            let timeout = if flow.has_ended { ended_timeout } else { UNREAD_TIMEOUT };
            !flow.is_released || now < flow.last_seen + timeout
        });
        self.aliases.retain(|_, alias| self.flows.contains_key(alias));
    }

    fn unused_alias(&mut self) -> SocketAddrV4 {
        loop {
            self.next_alias = self.next_alias.wrapping_add(1);
            let [_, _, high, low] = self.next_alias.to_be_bytes();
            let address = Ipv4Addr::from_bits(FIRST_ALIAS + (self.next_alias >> 15) % 128);
            let alias = SocketAddrV4::new(address, u16::from_be_bytes([high | 0x80, low]));
            if !self.flows.contains_key(&alias) {
                return alias;
            }
        }
    }
}

/// Answers a segment that belongs to no connection.
fn reset(segment: &Segment) -> Action {
    if segment.rst { Action::Drop } else { Action::Reply(packet::reset(segment)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::relay::packet::Packet;
    use crate::relay::packet::tests::{OUTBOUND, WORKLOAD, segment};

    const LISTENER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 0, 8), 15_006);

    struct Fixture {
        table: NatTable<()>,
        now: Instant,
    }

    fn parse(packet: &[u8]) -> Segment {
        let Ok(Packet::Tcp(segment)) = packet::parse(packet, WORKLOAD) else { panic!("not TCP: {packet:?}") };
        segment
    }

    fn from_listener(alias: SocketAddrV4) -> AddressPair {
        AddressPair { source: LISTENER, destination: alias }
    }

    impl Fixture {
        fn new() -> Self {
            Self { table: NatTable::new(LISTENER), now: Instant::now() }
        }

        fn send(&mut self, addresses: AddressPair, flags: &str, sequence: u32) -> Action {
            let mut packet = segment(addresses, flags, sequence, &[]);
            let segment = parse(&packet);
            self.table.translate(&mut packet, &segment, self.now)
        }

        fn hold(&mut self, sequence: u32) -> SocketAddrV4 {
            let Action::Decide(alias) = self.send(OUTBOUND, "S", sequence) else { panic!("no decision") };
            alias
        }

        fn open(&mut self, sequence: u32) -> SocketAddrV4 {
            let alias = self.hold(sequence);
            assert_eq!(parse(&self.table.admit(alias, ()).unwrap()).addresses, from_listener(alias).reversed());
            alias
        }

        fn advance(&mut self, time: Duration) {
            self.now += time;
            self.table.expire(self.now);
        }
    }

    #[test]
    fn decides_retransmitted_syn_once() {
        let mut nat = Fixture::new();
        let alias = nat.hold(1);
        assert_eq!(nat.send(OUTBOUND, "S", 1), Action::Drop);

        let reply = nat.table.reject(alias, Rejection::Refused).unwrap();
        assert!(parse(&reply).rst && parse(&reply).ack == Some(2));

        nat.table.release(alias, nat.now);
        nat.advance(ENDED_TIMEOUT / 2);
        assert_eq!(nat.send(OUTBOUND, "S", 1), Action::Reply(reply));

        nat.open(2);
        assert_eq!(nat.send(OUTBOUND, "S", 2), Action::Forward);
    }

    #[test]
    fn accepts_only_admitted_flows_once() {
        let mut nat = Fixture::new();
        let alias = nat.hold(1);
        assert_eq!(nat.table.accept(alias), None);
        assert_eq!(nat.send(OUTBOUND, "A", 2), Action::Drop);
        nat.table.admit(alias, ()).unwrap();
        assert_eq!(nat.table.accept(OUTBOUND.source), None, "a direct connection to the listener");
        assert_eq!([nat.table.accept(alias), nat.table.accept(alias)], [Some(()), None]);
    }

    #[test]
    fn drops_waiter_of_abandoned_connect() {
        let mut nat = Fixture::new();
        let alias = nat.open(1);
        assert_eq!(nat.send(OUTBOUND, "R", 2), Action::Forward);
        assert_eq!(nat.table.accept(alias), None);
    }

    #[test]
    fn isolates_flows_that_reuse_addresses() {
        let mut nat = Fixture::new();
        let open = nat.open(1);
        let held = nat.hold(2);
        let latest = nat.open(3);
        assert_eq!(nat.table.admit(held, ()), None);
        assert!(matches!(nat.send(from_listener(open), "A", 9), Action::Reply(reply) if parse(&reply).rst));

        nat.table.release(open, nat.now);
        nat.advance(UNREAD_TIMEOUT);
        assert_eq!(nat.send(from_listener(latest), "A", 9), Action::Forward);
        assert_eq!(nat.send(OUTBOUND, "A", 4), Action::Forward);
    }

    #[test]
    fn keeps_released_flow_until_data_is_read() {
        let mut nat = Fixture::new();
        let alias = nat.open(1);
        nat.table.release(alias, nat.now);
        nat.advance(Duration::from_mins(2));
        assert_eq!(nat.send(from_listener(alias), "AF", 9), Action::Forward);

        nat.advance(ENDED_TIMEOUT);
        assert!(nat.table.flows.is_empty() && nat.table.aliases.is_empty());
        assert_eq!(nat.send(OUTBOUND, "R", 2), Action::Drop, "a reset gets no reply");
    }

    #[test]
    fn bounds_flows() {
        let mut nat = Fixture::new();
        let aliases: Vec<_> = (0..).take(MAX_FLOWS).map(|sequence| nat.hold(sequence)).collect();
        assert_eq!(nat.send(OUTBOUND, "S", u32::MAX), Action::Drop);
        nat.table.release(aliases[0], nat.now);
        nat.now += PURGE_INTERVAL;
        nat.hold(u32::MAX);
    }
}
