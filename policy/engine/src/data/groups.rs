//! The members of groups. A group is the set of workloads that a label selector matches.
//!
//! Rules are stored once per group. A decision first looks up the groups of the peer here, and then the rules of those
//! groups, so the data grows with the number of workloads and not with the number of pairs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use nova_model::protocol::{Mode, Protocol};
use nova_proto::ids::SpiffeId;
use serde::{Deserialize, Serialize};

use super::EgressTarget;

/// The peers that the selectors in one tenant's rules match.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Peers {
    /// The groups of each caller, by SPIFFE ID.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub callers: BTreeMap<String, Vec<String>>,
    /// The selected ports of each callee, by the callee's tenant, then its name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub callees: BTreeMap<String, BTreeMap<String, Vec<CalleePort>>>,
}

/// A port of a callee, and the groups that contain it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CalleePort {
    /// Port number on the workload's IP.
    pub port: u16,
    /// Port name in the callee's endpoint.
    pub name: String,
    /// Application protocol of the port.
    pub protocol: Protocol,
    /// Whether the rules of these groups terminate TLS initiated by the app.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub intercept: bool,
    /// IDs of the groups.
    pub groups: Vec<String>,
    #[serde(skip)]
    target: CachedTarget,
}

/// A dial target, built on first use because a node calls few of the workloads that its rules select. Ignored by `Eq`.
#[derive(Debug, Clone, Default)]
struct CachedTarget(OnceLock<Option<Box<EgressTarget>>>);

impl Peers {
    /// Removes the memberships of groups other than `used`, and the peers that have none left.
    pub(super) fn retain(&mut self, used: &BTreeSet<&String>) {
        let keep = |groups: &mut Vec<String>| {
            groups.retain(|group| used.contains(group));
            !groups.is_empty()
        };

        self.callers.retain(|_, groups| keep(groups));
        for callees in self.callees.values_mut() {
            for ports in callees.values_mut() {
                ports.retain_mut(|port| keep(&mut port.groups));
            }

            callees.retain(|_, ports| !ports.is_empty());
        }

        self.callees.retain(|_, callees| !callees.is_empty());
    }
}

impl CalleePort {
    /// Creates a port that belongs to one group.
    pub fn new(port: u16, name: String, protocol: Protocol, intercept: bool, group: String) -> Self {
        Self { port, name, protocol, intercept, groups: vec![group], target: CachedTarget::default() }
    }

    /// Returns the dial target for callers in `caller_tenant`, given the tenant and name under which the port is listed.
    pub(super) fn target(
        &self,
        trust_domain: &str,
        caller_tenant: &str,
        tenant: &str,
        name: &str,
    ) -> Option<&EgressTarget> {
        self.target.0.get_or_init(|| self.build_target(trust_domain, caller_tenant, tenant, name)).as_deref()
    }

    fn build_target(
        &self,
        trust_domain: &str,
        caller_tenant: &str,
        tenant: &str,
        name: &str,
    ) -> Option<Box<EgressTarget>> {
        Some(Box::new(EgressTarget::Workload {
            workload: name.to_owned(),
            host: format!("{name}.{tenant}.nova"),
            aliases: if tenant == caller_tenant { vec![name.to_owned()] } else { Vec::new() },
            spiffe_id: SpiffeId::new(format!("spiffe://{trust_domain}/t/{tenant}/w/{name}")).ok()?,
            port: self.port,
            port_name: self.name.clone(),
            mode: Mode::Mtls,
            protocol: self.protocol,
            intercept: self.intercept,
        }))
    }
}

impl PartialEq for CachedTarget {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for CachedTarget {}
