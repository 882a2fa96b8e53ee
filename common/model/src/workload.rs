//! The attributes of a workload that are visible to rules.

use std::collections::BTreeMap;

use nova_proto::ids::{InvalidIdError, SpiffeId, TenantId, WorkloadId};

use super::{Port, ValueError};
use crate::host::Host;

/// The policy-relevant attributes of a pod, which are the same for all pods of one workload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Workload {
    /// The policy subject, and the short name that callers use.
    pub id: WorkloadId,
    /// The tenant that owns the workload.
    pub tenant: TenantId,
    /// Labels for selectors. The control protocol carries none, because only the rule compiler needs them.
    pub labels: BTreeMap<String, String>,
    /// The workload's identity, as built by [`spiffe_id`].
    pub spiffe_id: SpiffeId,
    /// The ports that it exposes.
    pub ports: Vec<Port>,
}

impl Workload {
    /// Returns `<workload>.<tenant>.nova`.
    pub fn dns_name(&self) -> String {
        format!("{}.{}.nova", self.id, self.tenant)
    }

    /// Returns every name that callers may use, the fully qualified one first. This is the single source of names for
    /// rules, targets and explanations.
    pub fn names(&self) -> [String; 2] {
        [self.dns_name(), self.id.to_string()]
    }

    /// Looks up a port by name.
    pub fn port(&self, name: &str) -> Option<&Port> {
        self.ports.iter().find(|port| port.name.as_str() == name)
    }
}

/// Parses a workload ID, which callers also use as a host name.
///
/// # Errors
/// Fails if the ID is malformed, looks like an IP address, or names the local machine or a metadata service.
pub fn parse_workload_id(text: &str) -> Result<WorkloadId, ValueError> {
    let id = WorkloadId::new(text)?;
    match Host::parse(text) {
        Ok(host) if host.is_special_name() => Err(ValueError::SpecialName(text.to_owned())),
        Ok(_) => Ok(id),
        Err(_) => Err(ValueError::NumericName(text.to_owned())),
    }
}

/// Validates the name of a trust domain, which must be usable as the authority of a SPIFFE ID.
pub fn parse_trust_domain(text: &str) -> Result<String, ValueError> {
    let id = SpiffeId::new(format!("spiffe://{text}/x")).ok().filter(|id| id.trust_domain() == text);
    id.map(|_| text.to_owned()).ok_or(ValueError::Syntax("a lower-case domain name"))
}

/// Returns the SPIFFE ID of a workload. The supervisor accepts no other, because rules identify peers by it and could
/// not distinguish two workloads with the same ID.
///
/// # Errors
/// Fails if `trust_domain` is invalid.
pub fn spiffe_id(trust_domain: &str, tenant: &TenantId, workload: &WorkloadId) -> Result<SpiffeId, InvalidIdError> {
    SpiffeId::new(format!("spiffe://{trust_domain}/t/{tenant}/w/{workload}"))
}

/// Returns the tenant in `identity`, or `None` if it is not an identity of `workload`.
pub fn tenant_of(identity: &SpiffeId, workload: &WorkloadId) -> Option<TenantId> {
    let tenant = TenantId::new(identity.as_str().split('/').nth(4)?).ok()?;
    (spiffe_id(identity.trust_domain(), &tenant, workload).as_ref() == Ok(identity)).then_some(tenant)
}
