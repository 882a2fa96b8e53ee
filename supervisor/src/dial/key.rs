//! Which calls may share connections to the other side: those with the same key, which holds everything that makes
//! connections different. When any of it changes, no call finds the old connections, and they expire.

use nova_engine::data::EgressTarget;
use nova_model::PortTarget;
use nova_proto::ids::PodUid;

use super::parent::NextHop;
use super::{Dialer, UpstreamProtocol};
use crate::authz::Permit;
use crate::endpoint::{Endpoint, EndpointSpec};
use crate::protocol::framing::MessageLimits;

/// What calls that share connections have in common.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PoolKey {
    /// No workload gets a connection of another one.
    pub(super) pod: PodUid,
    pub(super) generation: u64,
    /// A new bundle may lead to another destination.
    revision: String,
    pub(super) protocol: UpstreamProtocol,
    /// Limits that answers must keep to.
    pub(super) limits: MessageLimits,
    destination: Destination,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Destination {
    /// The app, for one caller.
    Guest { target: Option<PortTarget>, caller: String },
    /// A destination outside. Its address is not in the key: it is chosen and checked when a connection is made, and no
    /// connection is used for longer than five minutes.
    Egress {
        host: String,
        port: u16,
        /// The rule says scheme, CA and everything else about the destination.
        rule: String,
        /// Under a passthrough rule, this depends on the request.
        tls: bool,
        /// Serial of the caller's SVID, with which we connect.
        svid: String,
        /// Version of the CAs that the callee was checked against; 0 where the destination is no workload.
        trust: u64,
        /// Name and version of the credential: a connection never carries two values.
        credential: Option<(String, u64)>,
        /// Name and version of the proxy: our login there may change.
        proxy: Option<(String, u64)>,
    },
}

impl PoolKey {
    /// For calls to the app of `spec`, which `connect` grants to the caller whose certificate has the digest `caller`.
    #[must_use]
    pub fn for_guest(spec: &EndpointSpec, connect: &Permit, caller: &str, protocol: UpstreamProtocol, limits: MessageLimits) -> Self {
        let port = connect.input().port().and_then(|name| spec.workload.port(name));
        let destination = Destination::Guest { target: port.map(|port| port.target.clone()), caller: caller.to_owned() };
        Self::new(spec, connect, protocol, limits, destination)
    }

    /// For calls to the destination that `permit` grants to `caller`.
    pub(super) fn for_egress(dialer: &Dialer, permit: &Permit, caller: &Endpoint, protocol: UpstreamProtocol, limits: MessageLimits) -> Self {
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

    fn new(spec: &EndpointSpec, permit: &Permit, protocol: UpstreamProtocol, limits: MessageLimits, destination: Destination) -> Self {
        let revision = permit.policy().revision().to_owned();
        Self { pod: spec.pod_uid.clone(), generation: spec.generation, revision, protocol, limits, destination }
    }
}
