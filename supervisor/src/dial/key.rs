//! Connection pool keys. A key contains everything that distinguishes upstream connections. When any of it changes, the
//! old connections are no longer found and eventually expire.

use nova_engine::data::EgressTarget;
use nova_model::PortTarget;
use nova_proto::ids::PodUid;

use super::parent::NextHop;
use super::{Dialer, UpstreamProtocol};
use crate::authz::Permit;
use crate::endpoint::{Endpoint, EndpointSpec};
use crate::protocol::framing::MessageLimits;

/// Requests share upstream connections only if their keys are equal.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PoolKey {
    /// Connections are never shared between pods.
    pub(super) pod: PodUid,
    pub(super) generation: u64,
    /// A new bundle may change the destination.
    revision: String,
    pub(super) protocol: UpstreamProtocol,
    /// Limits applied to responses.
    pub(super) limits: MessageLimits,
    destination: Destination,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Destination {
    /// The local app, on behalf of one caller.
    Guest { target: Option<PortTarget>, caller: String },
    /// An egress destination. Its address is not part of the key: it is resolved and checked at connect time, and no
    /// connection is reused for longer than five minutes.
    Egress {
        host: String,
        port: u16,
        /// The rule determines the scheme, CA and other properties of the destination.
        rule: String,
        /// Under a passthrough rule, this depends on the request.
        tls: bool,
        /// Serial number of the caller's SVID, which is presented as the client certificate.
        svid: String,
        /// Version of the trust bundle that verified the callee, or 0 if the destination is not a workload.
        trust: u64,
        /// Credential name and version, so that one connection never carries two different values.
        credential: Option<(String, u64)>,
        /// Parent proxy name and version, since its login may change.
        proxy: Option<(String, u64)>,
    },
}

impl PoolKey {
    /// Creates the key for requests to the app of `spec`. `connect` is the connection's permit, and `caller` the digest
    /// of the client's certificate.
    pub(crate) fn for_guest(
        spec: &EndpointSpec,
        connect: &Permit,
        caller: &str,
        protocol: UpstreamProtocol,
        limits: MessageLimits,
    ) -> Self {
        let port = connect.input().port().and_then(|name| spec.workload.port(name));
        let destination =
            Destination::Guest { target: port.map(|port| port.target.clone()), caller: caller.to_owned() };
        Self::new(spec, connect, protocol, limits, destination)
    }

    /// Creates the key for egress requests that `permit` grants to `caller`.
    pub(super) fn for_egress(
        dialer: &Dialer,
        permit: &Permit,
        caller: &Endpoint,
        protocol: UpstreamProtocol,
        limits: MessageLimits,
    ) -> Self {
        let (input, target) = (permit.input(), permit.target());
        let host = input.dest_host().unwrap_or_default();
        let is_workload = matches!(target, Some(EgressTarget::Workload { .. }));
        let proxy = match target.map(|target| dialer.parents.next_hop(target, host)) {
            Some(NextHop::Proxy(parent)) => Some((parent.name().to_owned(), parent.version())),
            _ => None,
        };
        let destination = Destination::Egress {
            host: host.to_owned(),
            port: input.dest_port().unwrap_or_default(),
            rule: permit.rule().to_owned(),
            tls: permit.originates_tls(),
            svid: caller.svid.current().map(|svid| svid.serial.clone()).unwrap_or_default(),
            trust: if is_workload { dialer.tls.trust_version() } else { 0 },
            credential: permit.credential().map(|(credential, _)| (credential.name().to_owned(), credential.version())),
            proxy,
        };
        Self::new(&caller.spec(), permit, protocol, limits, destination)
    }

    fn new(
        spec: &EndpointSpec,
        permit: &Permit,
        protocol: UpstreamProtocol,
        limits: MessageLimits,
        destination: Destination,
    ) -> Self {
        let revision = permit.policy().revision().to_owned();
        Self { pod: spec.pod_uid.clone(), generation: spec.generation, revision, protocol, limits, destination }
    }
}
