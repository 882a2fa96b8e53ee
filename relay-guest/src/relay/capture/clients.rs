//! Makes the relay's connections to the app come from the addresses of their clients. Sans-io.
//!
//! The relay cannot bind a foreign address. It connects *to* the client's address instead, which leads to the TUN
//! device, and the packets are turned around there:
//!
//! ```text
//! CALLER_IP:n -> client:port    becomes   client:n -> workload:port
//! workload:port -> client:n     becomes   client:port -> CALLER_IP:n
//! ```
//!
//! The mapping is one-to-one, so it needs no table. The guest kernel allocates ports, keeps `TIME_WAIT` and resets
//! segments that belong to no connection.

use std::net::{Ipv4Addr, SocketAddrV4};

use nova_proto::guest::SyntheticRange;

use super::names::is_synthetic;
use crate::relay::config::{CALLER_IP, RelayConfig};
use crate::relay::packet::{AddressPair, Segment};

/// The address translation for inbound connections.
#[derive(Debug, Clone, Copy)]
pub(in crate::relay) struct ClientNat {
    workload_ip: Ipv4Addr,
    /// Port of the listener for captured connections, which is also on [`CALLER_IP`].
    capture_port: u16,
    synthetic_range: SyntheticRange,
}

impl ClientNat {
    /// Returns `None` unless the guest has capture.
    pub(in crate::relay) fn new(config: &RelayConfig) -> Option<Self> {
        if !config.settings.capture {
            return None;
        }

        Some(Self {
            workload_ip: config.tun_source?,
            capture_port: config.capture_addr().port(),
            synthetic_range: config.synthetic_range(),
        })
    }

    /// Returns whether `address` can only be another host. No other address may be shown to the app.
    pub(in crate::relay) fn is_remote(self, address: Ipv4Addr) -> bool {
        let is_this_network = address.octets()[0] == 0;
        let is_local = is_this_network || address.is_loopback() || [self.workload_ip, CALLER_IP].contains(&address);
        let is_group = address.is_multicast() || address.is_broadcast();
        !is_local && !is_group && !is_synthetic(address, self.synthetic_range)
    }

    /// Returns the new addresses of a segment that may belong to an inbound connection. Captured flows take precedence.
    pub(super) fn translate(self, segment: &Segment) -> Option<AddressPair> {
        let AddressPair { source, destination } = segment.addresses;
        let client = *destination.ip();
        if !self.is_remote(client) {
            return None;
        }

        let opens_connection = segment.syn && segment.ack.is_none();
        let receiver = if *source.ip() == CALLER_IP {
            self.workload_ip
        } else if *source.ip() == self.workload_ip && !opens_connection && destination.port() != self.capture_port {
            CALLER_IP
        } else {
            return None;
        };

        Some(AddressPair {
            source: SocketAddrV4::new(client, source.port()),
            destination: SocketAddrV4::new(receiver, destination.port()),
        })
    }
}
