//! Pod specs and their validation. Every source of pods builds a [`PodSpec`] and passes it to a [`Validator`], so that
//! all of them get the same checks.

mod checker;
mod guest;
mod pod;
mod port;
mod socket;
mod types;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use nova_proto::ids::WorkloadId;
use nova_proto::uds;

pub use self::checker::SpecError;
pub(crate) use self::checker::{Checker, Segment};
pub(crate) use self::pod::check_label;
pub use self::types::*;
use crate::yaml::Position;
use crate::{Backend, MAX_ENDPOINTS, Mode, Placement, Port, PortTls, Protocol, Workload, parse_workload_id};

/// Maximum number of socket policies per table.
pub(crate) const MAX_POLICIES: usize = 10_000;

/// Validates a set of pods, individually and against each other. The first of two conflicting pods wins, even if it has
/// other errors, because an earlier version of it may still be running.
#[derive(Default)]
pub struct Validator {
    trust_domain: String,
    policies: Vec<SocketPolicySpec>,
    pod_count: usize,
    /// A description of the pod that first used each unique value, by kind of value.
    owners: BTreeMap<(&'static str, String), String>,
    /// The first pod of each workload, and its origin.
    workloads: BTreeMap<WorkloadId, (Workload, String)>,
}

impl Validator {
    /// Creates a validator for pods in `trust_domain`. If the domain is invalid, so is every pod.
    pub fn new(trust_domain: &str) -> Self {
        Self { trust_domain: trust_domain.to_owned(), ..Self::default() }
    }

    /// Adds a socket policy, which applies to the pods that are validated afterwards.
    ///
    /// # Errors
    /// Fails if the policy is invalid, or if there are too many policies.
    pub fn add_policy(&mut self, policy: SocketPolicySpec) -> Result<(), SpecError> {
        let mut checker = Checker::default();
        checker.count("socket_policies", self.policies.len() + 1, MAX_POLICIES);
        socket::name(&mut checker, &policy.name);
        checker.parse("workload_id", &policy.workload_id, "use the workload_id of an endpoint", parse_workload_id);
        socket::request(&mut checker, &policy.uds_socket);
        checker.finish(Some(policy)).map(|policy| self.policies.push(policy))
    }

    /// Validates the next pod.
    ///
    /// # Errors
    /// Returns all errors in `spec`, including conflicts with earlier pods.
    pub fn validate(&mut self, spec: PodSpec) -> Result<Placement, SpecError> {
        let mut checker = Checker::default();
        let placement = self.check(&mut checker, spec, Position::default());
        checker.finish(placement)
    }

    /// Like [`Self::validate`], but also returns a pod with errors if its identity is valid.
    pub(crate) fn check(&mut self, checker: &mut Checker, spec: PodSpec, position: Position) -> Option<Placement> {
        self.pod_count += 1;
        checker.count("endpoints", self.pod_count, MAX_ENDPOINTS);
        let mut placement = pod::placement(checker, spec, &self.trust_domain, position)?;
        let policies = self.policies.iter().filter(|policy| policy.workload_id == placement.spec.workload_id);
        let policies = policies.map(|policy| (policy.name.as_str(), policy.uds_socket.as_str()));
        if let Some((uds::Origin::Policy(name), request)) = uds::select_request(None, policies) {
            placement.socket.policy = Some((name.to_owned(), request.to_owned()));
        }
        let origin = match position.line {
            0 => format!("pod {}", placement.endpoint.pod_uid),
            line => format!("line {line}"),
        };
        self.check_unique(checker, &placement, &origin);
        self.check_replica(checker, &placement.endpoint.workload, origin);
        Some(placement)
    }

    fn check_unique(&mut self, checker: &mut Checker, placement: &Placement, origin: &str) {
        let (endpoint, node) = (&placement.endpoint, placement.node.as_deref().unwrap_or("this node"));
        let cid = match placement.backend {
            Some(Backend::Vsock { cid }) => Some(format!("{cid} on {node}")),
            _ => None,
        };
        for (field, kind, value) in [
            ("pod_uid", "pod_uid", Some(endpoint.pod_uid.to_string())),
            ("workload_ip", "address", Some(endpoint.ip.to_string())),
            ("additional_ips", "address", endpoint.other_ip.map(|ip| ip.to_string())),
            ("vsock_cid", "vsock_cid", cid),
        ] {
            let Some(value) = value else { continue };
            match self.owners.entry((kind, value)) {
                Entry::Vacant(entry) => _ = entry.insert(format!("{} ({origin})", endpoint.workload.id)),
                Entry::Occupied(entry) => {
                    let message = format!("{field} {} is already used by {}", entry.key().1, entry.get());
                    checker.fail("", message, format!("assign a unique {kind}"));
                }
            }
        }
    }

    /// Checks that all pods of one workload look the same to policy.
    fn check_replica(&mut self, checker: &mut Checker, workload: &Workload, origin: String) {
        let id = &workload.id;
        let (first, origin) = self.workloads.entry(id.clone()).or_insert_with(|| (workload.clone(), origin));
        if first.tenant != workload.tenant {
            let message = format!("workload {id} also belongs to tenant {} ({origin})", first.tenant);
            checker.fail("", message, "rename one: a node's policy is keyed by workload id");
        } else if first.labels != workload.labels || policy_view(&first.ports) != policy_view(&workload.ports) {
            let message = format!("workload {id} has different labels or ports than its first pod ({origin})");
            checker.fail("", message, "use the same values for all pods of a workload");
        }
    }
}

fn policy_view(ports: &[Port]) -> Vec<(&str, u16, Mode, Protocol, &PortTls)> {
    let mut view: Vec<_> =
        ports.iter().map(|port| (port.name.as_str(), port.port, port.mode, port.protocol, &port.tls)).collect();
    view.sort_unstable();
    view
}
