//! Identifies a client without a certificate by its source address.

use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use nova_engine::data::pod_subject;
use nova_engine::input::{OrdinaryPod, Peer};
use nova_model::Port;
use tokio::sync::watch;

use super::Ingress;
use crate::authz::{Decider, Permit};
use crate::conn::Identified;
use crate::dial::Dialer;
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

/// Watches the ordinary pod that opened a connection, whose requests are authorized with the labels that it had then.
pub(super) struct PodWatcher {
    dialer: Rc<Dialer>,
    decider: Rc<Decider>,
    policy: watch::Receiver<u64>,
    source: ClientSource,
    admitted: OrdinaryPod,
    /// The callee's [`pod_subject`].
    subject: String,
    port: String,
}

impl ClientSource {
    pub(super) fn new(ingress: &Ingress, spec: &EndpointSpec, port: &Port, addr: SocketAddr) -> Self {
        let ip = addr.ip().to_canonical();

        // A published port sees the host's real networks, which may overlap the nominal addresses.
        let is_published = port.listen.is_some() && ingress.dialer.addressing() != Addressing::Routed;

        // Linux gives a process on the host the local address that it connects to. A workload cannot dial its own
        // address without mTLS. In a cluster, the host is in another network namespace.
        let is_cluster = ingress.dialer.endpoints().addresses().load().domain().is_some();
        let is_host_process = !is_cluster && spec.ips().any(|own| own == ip);

        Self { ip, is_outside: is_published || is_host_process }
    }

    /// Returns the client's address, if a pod with that address would be the client.
    pub(super) fn pod_address(self) -> Option<IpAddr> {
        (!self.is_outside).then_some(self.ip)
    }

    /// Returns the client's identity, or `None` if it is a workload, which needs a certificate.
    pub(super) fn peer(self, endpoints: &EndpointTable) -> Option<Peer> {
        if self.is_outside {
            return Some(Peer::Anonymous);
        }

        match endpoints.owner_of(self.ip) {
            Some(
                AddressOwner::Workload { .. } | AddressOwner::ReportedWorkload { .. } | AddressOwner::UnlistedWorkload,
            ) => None,
            Some(AddressOwner::Ordinary(pod)) => Some(Peer::Pod(pod)),
            None => Some(Peer::Anonymous),
        }
    }
}

impl PodWatcher {
    /// Returns `None` unless `permit` is for an ordinary pod.
    pub(super) fn new(ingress: &Ingress, conn: &Identified, port: &Port, permit: &Permit) -> Option<Self> {
        Some(Self {
            admitted: OrdinaryPod::clone(permit.input().peer_pod()?),
            dialer: Rc::clone(&ingress.dialer),
            decider: Rc::clone(&ingress.decider),
            policy: ingress.policy.watch(),
            source: ClientSource::new(ingress, &conn.spec, port, conn.caller.addr?),
            subject: pod_subject(&conn.spec.workload.key().to_string(), conn.spec.pod_uid.as_str()),
            port: port.name.to_string(),
        })
    }

    /// Resolves once a rule of the port selects the pod as it was admitted, but not as it is now.
    pub(super) async fn until_deselected(mut self) {
        loop {
            let pods_changed = self.dialer.endpoints().addresses().changed();
            if self.is_deselected() {
                return;
            }

            tokio::select! {
                () = pods_changed => {}
                Ok(()) = self.policy.changed() => {}
            }
        }
    }

    fn is_deselected(&self) -> bool {
        let current = match self.source.peer(self.dialer.endpoints()) {
            Some(Peer::Pod(pod)) if *pod == self.admitted => return false,
            Some(Peer::Pod(pod)) => Some(pod),
            Some(_) => None,
            None => return true,
        };
        let Some(policy) = self.decider.current_policy() else { return true };

        let tables = policy.data().port_tables(&self.subject, &self.port);
        let selectors = tables.flat_map(|table| &table.pods).map(|entry| &entry.selector);
        let mut matched = selectors.filter(|selector| selector.selects(&self.admitted));
        matched.any(|selector| current.as_ref().is_none_or(|pod| !selector.selects(pod)))
    }
}
