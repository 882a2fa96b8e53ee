//! Leaves tenants out of a bundle that fails to build, so that one tenant cannot block the revocations of the others.

use std::collections::{BTreeMap, BTreeSet};

use nova_daemon::error_chain::format_error_chain;
use nova_engine::data::NodeData;

/// The tenants whose rules a bundle omits, each with the reason.
pub(super) type Excluded = BTreeMap<String, String>;

/// Builds `data`, and calls [`isolate`] if that fails.
pub(super) fn build_isolated<T, E: std::error::Error>(
    data: &NodeData,
    build: impl Fn(&NodeData) -> Result<T, E>,
) -> Result<(T, Excluded), E> {
    match build(data) {
        Ok(bundle) => Ok((bundle, Excluded::new())),
        Err(error) => isolate(data, error, build),
    }
}

/// Builds a part of `data`, whose whole has failed with `error`. Excludes each tenant whose rules fail on their own, and
/// then the largest tenants until the rest builds.
///
/// # Errors
///
/// Fails if the bundle does not build even without any rules.
pub(super) fn isolate<T, E: std::error::Error>(
    data: &NodeData,
    mut error: E,
    build: impl Fn(&NodeData) -> Result<T, E>,
) -> Result<(T, Excluded), E> {
    let empty = build(&select_tenants(data, |_| false))?;
    let tenants: BTreeSet<&str> = data.workloads.values().map(|entry| entry.tenant.as_str()).collect();

    let mut excluded = Excluded::new();
    let mut by_size = BTreeSet::new();
    for tenant in tenants {
        let part = select_tenants(data, |other| other == tenant);
        match build(&part) {
            // The data has only string keys, so it always serializes.
            Ok(_) => _ = by_size.insert((serde_json::to_vec(&part).map_or(0, |json| json.len()), tenant)),
            Err(error) => _ = excluded.insert(tenant.to_owned(), format_error_chain(&error)),
        }
    }

    while let Some(&(_, largest)) = by_size.last() {
        // Without exclusions, this is the build that has already failed.
        if !excluded.is_empty() {
            error = match build(&select_tenants(data, |tenant| !excluded.contains_key(tenant))) {
                Ok(bundle) => return Ok((bundle, excluded)),
                Err(error) => error,
            };
        }

        by_size.pop_last();
        excluded.insert(largest.to_owned(), format!("it is the largest tenant: {}", format_error_chain(&error)));
    }

    Ok((empty, excluded))
}

/// Returns `data` with the rules of only some tenants. Rules only grant access, so the other tenants fail closed.
fn select_tenants(data: &NodeData, is_selected: impl Fn(&str) -> bool) -> NodeData {
    let mut workloads = data.workloads.clone();
    for entry in workloads.values_mut().filter(|entry| !is_selected(&entry.tenant)) {
        entry.groups.clear();
    }

    let mut pods = data.pods.clone();
    pods.retain(|_, entry| is_selected(&entry.tenant));

    let selected = data.workloads.iter().chain(&data.pods).filter(|(_, entry)| is_selected(&entry.tenant));
    let subjects: BTreeSet<_> = selected.flat_map(|(key, entry)| entry.groups.iter().chain([key])).collect();
    let credentials = data.credentials.iter().filter(|(_, entry)| is_selected(&entry.tenant));
    NodeData {
        schema: data.schema,
        node: data.node.clone(),
        trust_domain: data.trust_domain.clone(),
        credentials: credentials.map(|(name, entry)| (name.clone(), entry.clone())).collect(),
        egress: select(&data.egress, subjects.iter().copied()),
        ingress: select(&data.ingress, subjects.iter().copied()),
        targets: select(&data.targets, subjects.iter().copied()),
        workloads,
        pods,
        tenants: select(&data.tenants, data.tenants.keys().filter(|tenant| is_selected(tenant))),
        peers: select(&data.peers, data.peers.keys().filter(|tenant| is_selected(tenant))),
        external_cas: data.external_cas.clone(),
        revoked_profiles: data.revoked_profiles.clone(),
        site_module_count: data.site_module_count,
        site_modules: data.site_modules.clone(),
        only: data.only.clone(),
    }
}

fn select<'k, V: Clone>(map: &BTreeMap<String, V>, keys: impl Iterator<Item = &'k String>) -> BTreeMap<String, V> {
    keys.filter_map(|key| Some((key.clone(), map.get(key)?.clone()))).collect()
}

#[cfg(test)]
mod tests {
    use std::fmt;

    use super::*;

    /// Returns a node on which the tenants `a`, `b` and `c` have 1, 2 and 3 rules.
    fn node() -> NodeData {
        let mut rules = String::new();
        let mut table = "endpoints:\n".to_owned();
        for (count, tenant) in (1..).zip(["a", "b", "c"]) {
            table += &format!(
                "- {{workload_id: x, tenant: {tenant}, pod_uid: p{count}, workload_ip: 10.0.0.1{count}, \
                 labels: {{k: v}}, ports: [{{name: web, port: 443, mode: mtls, protocol: http}}]}}\n"
            );
            for index in 0..count {
                rules += &format!(
                    "- {{id: rule-{tenant}{index}, tenant: {tenant}, from: {{labels: {{k: v}}}}, \
                     to: {{labels: {{k: v}}, port: web}}, http: {{paths: [/{index}]}}}}\n"
                );
            }
        }

        crate::testing::data(&rules, &table, "n1").unwrap()
    }

    /// Returns the excluded tenants if a build fails for data that contains all of `conflict`.
    fn excluded(conflict: &[&str]) -> Result<Vec<String>, fmt::Error> {
        let (data, excluded) = build_isolated(&node(), |data| {
            let json = serde_json::to_string(data).unwrap();
            if conflict.iter().all(|text| json.contains(text)) { Err(fmt::Error) } else { Ok(data.clone()) }
        })?;

        crate::testing::load_policy(&data).self_test().unwrap();
        let json = serde_json::to_string(&data).unwrap();
        for tenant in ["a", "b", "c"] {
            assert_eq!(json.contains(&format!("rule-{tenant}")), !excluded.contains_key(tenant));
        }

        Ok(excluded.into_keys().collect())
    }

    #[test]
    fn excludes_tenant_that_fails_alone() {
        assert_eq!(excluded(&["rule-a"]).unwrap(), ["a"]);
    }

    #[test]
    fn excludes_largest_tenant_otherwise() {
        assert_eq!(excluded(&["rule-a", "rule-c"]).unwrap(), ["c"]);
    }

    #[test]
    fn fails_if_no_tenant_is_responsible() {
        assert!(excluded(&[]).is_err());
    }
}
