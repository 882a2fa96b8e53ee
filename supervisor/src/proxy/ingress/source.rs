//! Identifies a client without a certificate by its source address.

use std::net::{IpAddr, SocketAddr};

use nova_engine::input::Peer;
use nova_model::Port;

use super::Ingress;
use crate::endpoint::EndpointSpec;
use crate::endpoint::owner::AddressOwner;
use crate::endpoint::table::EndpointTable;
use crate::net::addressing::Addressing;

/// The source address of an inbound connection.
#[derive(Clone, Copy)]
pub(super) struct ClientSource {
    pub(super) ip: IpAddr,
    /// Whether the client is not a pod, even if a pod has the same address.
    is_outside: bool,
}

impl ClientSource {
    pub(super) fn new(ingress: &Ingress, spec: &EndpointSpec, port: &Port, addr: SocketAddr) -> Self {
        let ip = addr.ip().to_canonical();

        // A published port sees the host's real networks, which may overlap the nominal addresses.
        let is_published = port.listen.is_some() && ingress.dialer.addressing() != Addressing::Routed;

        // Linux gives a process on the host the local address that it connects to. A workload cannot dial its own
        // address without mTLS. In a cluster, the host is in another network namespace.
        let is_cluster = ingress.dialer.endpoints().services().load().domain().is_some();
        let is_host_process = !is_cluster && spec.ips().any(|own| own == ip);

        Self { ip, is_outside: is_published || is_host_process }
    }

    /// Returns the client's identity, or `None` if it is a workload, which needs a certificate.
    pub(super) fn peer(self, endpoints: &EndpointTable) -> Option<Peer> {
        if self.is_outside {
            return Some(Peer::Anonymous);
        }

        match endpoints.owner_of(self.ip) {
            Some(AddressOwner::Workload { .. } | AddressOwner::ReportedWorkload { .. }) => None,
            Some(AddressOwner::Ordinary(pod)) => Some(Peer::Pod(pod)),
            None => Some(Peer::Anonymous),
        }
    }
}
