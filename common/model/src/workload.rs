//! The attributes of a workload that are visible to rules.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use nova_proto::ids::{InvalidIdError, SpiffeId, TenantId, WorkloadId, WorkloadKey};

use super::{Port, ValueError};
use crate::host::Host;

/// The policy-relevant attributes of a pod. Labels and ports may differ between the replicas of a workload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Workload {
    /// The name, which is unique only within the tenant. See [`Workload::key`].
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
    /// Returns the tenant and name, which together identify the workload.
    pub fn key(&self) -> WorkloadKey {
        WorkloadKey { tenant: self.tenant.clone(), name: self.id.clone() }
    }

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

/// A workload as an operator names it: `TENANT/NAME`, or `NAME` where that is unambiguous.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkloadRef {
    /// The tenant, or `None` for a bare name.
    pub tenant: Option<TenantId>,
    /// The workload's name.
    pub name: WorkloadId,
}

impl WorkloadRef {
    /// Returns whether this may refer to `key`. A bare name matches in every tenant, so callers must reject ambiguity.
    pub fn matches(&self, key: &WorkloadKey) -> bool {
        self.overlaps(&key.clone().into())
    }

    /// Returns whether both may refer to the same workload.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.name == other.name && self.tenant.as_ref().zip(other.tenant.as_ref()).is_none_or(|(a, b)| a == b)
    }
}

impl From<WorkloadKey> for WorkloadRef {
    fn from(WorkloadKey { tenant, name }: WorkloadKey) -> Self {
        Self { tenant: Some(tenant), name }
    }
}

impl FromStr for WorkloadRef {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let (tenant, name) = text.split_once('/').map_or((None, text), |(tenant, name)| (Some(tenant), name));
        Ok(Self { tenant: tenant.map(TenantId::new).transpose()?, name: parse_workload_id(name)? })
    }
}

impl fmt::Display for WorkloadRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(tenant) = &self.tenant {
            write!(f, "{tenant}/")?;
        }
        self.name.fmt(f)
    }
}

/// The one workload of a dedicated supervisor. A bare name is bound to the first tenant that it admits, because a
/// process that has held the keys of one tenant must never get those of another. Clones share the binding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DedicatedWorkload {
    /// The workload as configured.
    pub name: WorkloadRef,
    tenant: Arc<OnceLock<TenantId>>,
}

impl DedicatedWorkload {
    /// Returns whether the supervisor may serve `key`.
    pub fn admits(&self, key: &WorkloadKey) -> bool {
        self.name.matches(key) && *self.tenant.get_or_init(|| key.tenant.clone()) == key.tenant
    }
}

impl From<WorkloadRef> for DedicatedWorkload {
    fn from(name: WorkloadRef) -> Self {
        Self { name, tenant: Arc::default() }
    }
}

impl FromStr for DedicatedWorkload {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        text.parse::<WorkloadRef>().map(Self::from)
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
    SpiffeId::new(spiffe_id_prefix(trust_domain, tenant) + workload.as_str())
}

/// Returns the part of [`spiffe_id`] that all workloads of `tenant` share. Only the workload's name follows it.
pub fn spiffe_id_prefix(trust_domain: &str, tenant: &TenantId) -> String {
    format!("spiffe://{trust_domain}/t/{tenant}/w/")
}

/// Returns the tenant in `identity`, or `None` if it is not an identity of `workload`.
pub fn tenant_of(identity: &SpiffeId, workload: &WorkloadId) -> Option<TenantId> {
    let tenant = TenantId::new(identity.as_str().split('/').nth(4)?).ok()?;
    (spiffe_id(identity.trust_domain(), &tenant, workload).as_ref() == Ok(identity)).then_some(tenant)
}
