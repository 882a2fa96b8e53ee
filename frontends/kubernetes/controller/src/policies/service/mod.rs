//! Expands `to: {service}` against the Services of the cluster. See [`nova_policy::service`].

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use nova_policy::service::{self, Expansion, ServiceDirectory, ServiceInfo};
use nova_policy::spec::RuleSpec;

use crate::pods::Workloads;

struct ClusterServices<'a>(&'a Workloads);

/// Expands a rule of a Policy in `namespace`. The error says why the rule grants nothing.
pub(crate) fn expand(rule: RuleSpec, namespace: &str, workloads: &Workloads) -> Result<Expansion, String> {
    service::expand(rule, namespace, &ClusterServices(workloads)).map_err(|error| error.to_string())
}

/// Returns the namespaces of the Services that the `ExternalName` Services of `namespace` may refer to.
pub(crate) fn aliased_namespaces<'a>(namespace: &str, workloads: &'a Workloads) -> BTreeSet<&'a str> {
    let services = workloads.get(namespace).into_iter().flat_map(|pods| pods.services.0.values());
    services.filter_map(ServiceInfo::alias_target).map(|(namespace, _)| namespace).collect()
}

impl ServiceDirectory for ClusterServices<'_> {
    fn service(&self, namespace: &str, name: &str) -> Option<&ServiceInfo> {
        self.0.get(namespace)?.services.0.get(name)
    }

    fn admits(&self, namespace: &str, caller: &str) -> bool {
        self.0.get(namespace).is_some_and(|pods| pods.admits(caller))
    }
}
