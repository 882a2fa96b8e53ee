//! A workload as rules see it.

use std::collections::BTreeMap;

use nova_proto::ids::{InvalidIdError, SpiffeId, TenantId, WorkloadId};

use super::Port;
use crate::host::Host;

/// What rules see of a pod. All pods of one workload are alike in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Workload {
    /// The subject of the policy, and the name that callers use.
    pub id: WorkloadId,
    /// Its tenant.
    pub tenant: TenantId,
    /// Labels for selectors. The control protocol has none: whoever compiles the rules knows them.
    pub labels: BTreeMap<String, String>,
    /// Its identity.
    pub spiffe_id: SpiffeId,
    /// Ports it offers.
    pub ports: Vec<Port>,
}

impl Workload {
    /// `<workload>.<tenant>.nova`.
    #[must_use]
    pub fn dns_name(&self) -> String {
        format!("{}.{}.nova", self.id, self.tenant)
    }

    /// Every name it may be called by, the full one first. Rules, targets and explanations all take names from here.
    #[must_use]
    pub fn names(&self) -> [String; 2] {
        [self.dns_name(), self.id.to_string()]
    }

    /// A port by name.
    #[must_use]
    pub fn port(&self, name: &str) -> Option<&Port> {
        self.ports.iter().find(|port| port.name.as_str() == name)
    }
}

/// The id of a workload. Callers use it as a name, so it must be one that means a workload and nothing else.
///
/// # Errors
/// Why it is not one.
pub fn parse_workload_id(text: &str) -> Result<WorkloadId, String> {
    let id = WorkloadId::new(text).map_err(|error| error.to_string())?;
    match Host::parse(text) {
        Ok(host) if host.is_special_name() => {
            Err(format!("{text:?} is the name of the machine itself or of a metadata service"))
        }
        Ok(_) => Ok(id),
        Err(_) => Err(format!("{text:?} reads like a number or an address, so nobody can call it by its name")),
    }
}

/// The identity of a workload in a trust domain. The supervisor takes no other, and rules know peers by it: two workloads of one
/// identity would be one peer.
///
/// # Errors
/// When the trust domain is not one.
pub fn spiffe_id(trust_domain: &str, tenant: &TenantId, workload: &WorkloadId) -> Result<SpiffeId, InvalidIdError> {
    SpiffeId::new(format!("spiffe://{trust_domain}/t/{tenant}/w/{workload}"))
}

/// The tenant that an identity of `workload` names; `None`: it is another's identity.
#[must_use]
pub fn tenant_of(identity: &SpiffeId, workload: &WorkloadId) -> Option<TenantId> {
    let tenant = TenantId::new(identity.as_str().split('/').nth(4)?).ok()?;
    (spiffe_id(identity.trust_domain(), &tenant, workload).as_ref() == Ok(identity)).then_some(tenant)
}
