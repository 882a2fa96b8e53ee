//! Pod specs and their validation. Every source of pods builds a [`PodSpec`] and passes it to a [`Validator`], so that
//! all of them get the same checks.

mod checker;
mod guest;
mod pod;
mod port;
mod settings;
mod socket;
mod types;

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};

use nova_proto::ids::TenantId;

pub(crate) use self::checker::{Checker, Segment};
pub use self::checker::{FieldError, SpecError};
pub(crate) use self::guest::{DEFAULT_GUEST, DEFAULT_OPTIONS};
pub(crate) use self::pod::check_label;
pub use self::types::*;
use crate::yaml::Position;
use crate::{Backend, ImageLaunch, MAX_ENDPOINTS, Placement, WorkloadRef};

/// Maximum number of socket policies per table.
pub(crate) const MAX_POLICIES: usize = 10_000;

/// Validates a set of pods, individually and against each other. The first of two conflicting pods wins, even if it has
/// other errors, because an earlier version of it may still be running.
#[derive(Default)]
pub struct Validator {
    trust_domain: String,
    /// The names and sockets of the socket policies for each workload. The first one applies.
    policies: HashMap<WorkloadRef, BTreeSet<(String, String)>>,
    policy_count: usize,
    /// The tenant that each bare name in a socket policy has turned out to mean.
    policy_tenants: HashMap<WorkloadRef, TenantId>,
    pod_count: usize,
    /// A description of the pod that first used each unique value, by kind of value.
    owners: HashMap<(&'static str, String), String>,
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
        checker.count("socket_policies", self.policy_count + 1, MAX_POLICIES);
        socket::name(&mut checker, &policy.name);
        let workload = checker.parse("workload_id", &policy.workload_id, "use TENANT/NAME of a workload", str::parse);
        socket::request(&mut checker, &policy.uds_socket);
        self.policies.entry(checker.finish(workload)?).or_default().insert((policy.name, policy.uds_socket));
        self.policy_count += 1;
        Ok(())
    }

    /// Validates the next pod.
    ///
    /// # Errors
    /// Returns all errors in `spec`, including conflicts with earlier pods.
    pub fn validate(&mut self, spec: PodSpec) -> Result<Placement, SpecError> {
        let mut checker = Checker::default();
        let mut placement = self.check(&mut checker, spec, Position::default());
        if let Some(placement) = &mut placement {
            self.register(&mut checker, placement);
        }

        checker.finish(placement)
    }

    /// Checks a pod by itself. Also returns a pod with errors if its identity is valid.
    pub(crate) fn check(&mut self, checker: &mut Checker, spec: PodSpec, position: Position) -> Option<Placement> {
        self.pod_count += 1;
        checker.count("endpoints", self.pod_count, MAX_ENDPOINTS);
        pod::placement(checker, spec, &self.trust_domain, position)
    }

    /// Checks a pod against the earlier ones, and applies its socket policy.
    pub(crate) fn register(&mut self, checker: &mut Checker, placement: &mut Placement) {
        self.check_unique(checker, placement);
        let key = placement.endpoint.workload.key();
        let bare = WorkloadRef { tenant: None, name: key.name.clone() };
        let mut bare_policy = self.policies.get(&bare).and_then(BTreeSet::first);
        if let Some((name, _)) = bare_policy
            && *self.policy_tenants.entry(bare).or_insert_with(|| key.tenant.clone()) != key.tenant
        {
            let message = format!("socket policy {name} is ambiguous: several tenants have a workload {}", key.name);
            checker.fail("", message, "write the policy's workload_id as TENANT/NAME");
            bare_policy = None;
        }

        let policy = self.policies.get(&key.into()).and_then(BTreeSet::first);
        placement.socket.policy = policy.into_iter().chain(bare_policy).min().cloned();
    }

    fn check_unique(&mut self, checker: &mut Checker, placement: &Placement) {
        let origin = match placement.position.line {
            0 => format!("pod {}", placement.endpoint.pod_uid),
            line => format!("line {line}"),
        };

        let endpoint = &placement.endpoint;
        let node = placement.node.as_deref().unwrap_or("this node");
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
}

/// Validates the parts of a pod that describe a container, before the pod has an address or its image has an ID.
///
/// # Errors
/// Returns all errors, with the paths that they have in a [`PodSpec`].
pub fn validate_container(
    spec: &GuestSpec,
    ports: &[PortSpec],
    credentials: &[String],
) -> Result<ImageLaunch, SpecError> {
    let mut checker = Checker::default();
    port::ports(&mut checker, ports);

    let credentials = pod::credentials(&mut checker, credentials);
    let launch = checker.within(Segment::Key("guest"), |c| guest::launch(c, spec, &credentials, true));
    checker.finish(launch.image)
}
