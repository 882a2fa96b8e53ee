//! Connection pool keys. A key contains everything that distinguishes upstream connections. When any of it changes, the
//! old connections are no longer found and eventually expire. The bundle's revision is not part of it, so pools survive
//! a bundle that leaves their [`PoolTarget`] unchanged.

use std::cell::RefCell;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use nova_engine::data::EgressTarget;
use nova_engine::engine::CaCertificates;
use nova_framing::MessageLimits;
use nova_model::{Ceiling, PortTarget};
use nova_proto::ids::PodUid;

use super::parent::NextHop;
use super::{Dialer, UpstreamProtocol};
use crate::authz::{GrantedCertificate, Permit};
use crate::endpoint::addresses::Alias;
use crate::endpoint::{Endpoint, EndpointSpec};
use crate::net::guest::visible_client;

/// Requests share upstream connections only if their keys are equal.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PoolKey {
    /// Connections are never shared between pods.
    pub(super) pod: PodUid,
    pub(super) generation: u64,
    pub(super) protocol: UpstreamProtocol,
    /// Limits applied to responses.
    pub(super) limits: MessageLimits,
    destination: Destination,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Destination {
    /// The local app, on behalf of one caller. Pods that share a certificate differ in the `address` that the app sees.
    Guest { target: Option<PortTarget>, caller: String, address: Option<Ipv4Addr> },
    /// An egress destination. Its addresses share a pool, in which each connection knows its own.
    Egress {
        host: String,
        port: u16,
        /// Several Services can have the same workload and port, with different pods.
        alias: Option<Alias>,
        /// Together with the host and port, the rule selects the [`PoolTarget`].
        rule: String,
        /// Audit mode gets only some of the rule's settings.
        would_deny: bool,
        /// Under a passthrough rule, this depends on the request.
        tls: bool,
        /// Serial number of the caller's SVID, which is presented as the client certificate.
        svid: String,
        /// Version of the trust bundle that verified the callee, or 0 if it is not verified by SPIFFE ID.
        trust: u64,
        /// The client certificate for an external host.
        certificate: Option<CertificateVersion>,
        /// Versions of stored credentials, so that one connection never carries an old and a new value.
        credentials: Vec<u64>,
        /// Parent proxy name and version, since its login may change.
        proxy: Option<(String, u64)>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum CertificateVersion {
    /// The SVID whose serial number is in the key.
    Svid,
    Stored(u64),
}

impl From<&GrantedCertificate> for CertificateVersion {
    fn from(granted: &GrantedCertificate) -> Self {
        match granted {
            GrantedCertificate::Svid(_) => Self::Svid,
            GrantedCertificate::Stored(credential) => Self::Stored(credential.version()),
        }
    }
}

/// Everything in a bundle that determines an egress connection: the SPIFFE ID, address ranges, TLS mode, proxy and CAs.
/// It is compared instead of being part of the key, which each request would have to copy and hash.
#[derive(Clone)]
pub(super) struct PoolTarget {
    target: Option<EgressTarget>,
    ceilings: Option<Arc<[Ceiling]>>,
    has_replicas: bool,
    ca: RefCell<Option<CaCertificates>>,
}

impl PoolTarget {
    pub(super) fn new(permit: &Permit) -> Self {
        Self {
            target: permit.target().cloned(),
            ceilings: permit.ceilings().cloned(),
            has_replicas: permit.has_replicas(),
            ca: RefCell::new(permit.external_ca().cloned()),
        }
    }

    /// Returns whether `permit` would open the same connections.
    pub(super) fn matches(&self, permit: &Permit) -> bool {
        // Keeping the latest copy means that the certificates are compared once per bundle.
        let is_same_ca = match (self.ca.replace(permit.external_ca().cloned()), permit.external_ca()) {
            (Some(old), Some(new)) => Arc::ptr_eq(&old, new) || old == *new,
            (old, new) => old.is_none() && new.is_none(),
        };
        is_same_ca
            && self.target.as_ref() == permit.target()
            && self.ceilings.as_ref() == permit.ceilings()
            && self.has_replicas == permit.has_replicas()
    }
}

impl PoolKey {
    /// Creates the key for requests to the app of `spec`. `connect` is the connection's permit, and `caller` the digest
    /// of the client's certificate.
    pub(crate) fn for_guest(
        spec: &EndpointSpec,
        connect: &Permit,
        caller: &str,
        from: Option<SocketAddr>,
        protocol: UpstreamProtocol,
        limits: MessageLimits,
    ) -> Self {
        let port = connect.input().port().and_then(|name| spec.workload.port(name));
        let target = port.map(|port| port.target.clone());
        let address = visible_client(from);
        let destination = Destination::Guest { target, caller: caller.to_owned(), address };
        Self::new(spec, protocol, limits, destination)
    }

    /// Creates the key for egress requests that `permit` grants to `caller`.
    pub(super) fn for_egress(
        dialer: &Dialer,
        permit: &Permit,
        caller: &Endpoint,
        protocol: UpstreamProtocol,
        limits: MessageLimits,
    ) -> Self {
        let input = permit.input();
        let target = permit.target();
        let host = input.dest_host().unwrap_or_default();
        let verifies_svid = target.and_then(EgressTarget::spiffe_id).is_some();

        let proxy = match target.map(|target| dialer.parents.next_hop(target, host)) {
            Some(NextHop::Proxy(parent)) => Some((parent.name().to_owned(), parent.version())),
            _ => None,
        };

        let destination = Destination::Egress {
            host: host.to_owned(),
            port: input.dest_port().unwrap_or_default(),
            alias: permit.route().map(|route| route.alias.clone()),
            rule: permit.rule().to_owned(),
            would_deny: permit.would_deny(),
            tls: permit.originates_tls(),
            svid: caller.svid.current().map(|svid| svid.serial.clone()).unwrap_or_default(),
            trust: if verifies_svid { dialer.tls.trust_version() } else { 0 },
            certificate: permit.certificate().map(CertificateVersion::from),
            credentials: permit.credentials().iter().map(|granted| granted.credential.version()).collect(),
            proxy,
        };
        Self::new(&caller.spec(), protocol, limits, destination)
    }

    fn new(spec: &EndpointSpec, protocol: UpstreamProtocol, limits: MessageLimits, destination: Destination) -> Self {
        Self { pod: spec.pod_uid.clone(), generation: spec.generation, protocol, limits, destination }
    }
}
