//! Remembers the workloads that a node has run.
//!
//! A node can put anything in its audit log, so readers trust it only about the workloads whose keys it has held.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use nova_kube_api::node_config::NodeConfigSpec;

/// How long a workload is remembered, in seconds. It covers a monthly Job.
const RETENTION: u64 = 35 * 24 * 3600;
/// Maximum number of entries, which then take up to 70 KiB.
const MAX_ENTRIES: usize = 500;
/// Maximum entries of one namespace, which could otherwise displace those of all others.
const MAX_NAMESPACE_ENTRIES: usize = 100;

/// Returns the `former_workloads` of the spec that replaces `live`. `now` is in Unix seconds.
pub(super) fn former_workloads(live: &NodeConfigSpec, next: &NodeConfigSpec, now: u64) -> BTreeMap<String, u64> {
    let mut left = live.former_workloads.clone();
    left.extend(workloads(live).map(|workload| (workload, now)));

    let running: BTreeSet<_> = workloads(next).collect();
    left.retain(|workload, time| !running.contains(workload) && now.saturating_sub(*time) < RETENTION);

    let mut newest_first = Vec::from_iter(left);
    newest_first.sort_by_key(|(_, time)| Reverse(*time));

    let mut counts = BTreeMap::<String, usize>::new();
    newest_first.retain(|(workload, _)| {
        let namespace = workload.split('/').next().unwrap_or_default();
        let count = counts.entry(namespace.to_owned()).or_default();
        *count += 1;
        *count <= MAX_NAMESPACE_ENTRIES
    });
    newest_first.into_iter().take(MAX_ENTRIES).collect()
}

fn workloads(spec: &NodeConfigSpec) -> impl Iterator<Item = String> {
    spec.pods.values().map(|pod| format!("{}/{}", pod.endpoint.tenant, pod.endpoint.workload_id))
}

#[cfg(test)]
mod tests {
    use nova_kube_api::node_config::NodePod;
    use nova_model::spec::PodSpec;

    use super::*;

    fn running(tenant: &str, count: usize) -> NodeConfigSpec {
        let pod = |number| {
            let endpoint = PodSpec { tenant: tenant.into(), workload_id: format!("w{number}"), ..PodSpec::default() };
            (format!("{tenant}-{number}"), NodePod { endpoint, ..NodePod::default() })
        };
        NodeConfigSpec { pods: (0..count).map(pod).collect(), ..NodeConfigSpec::default() }
    }

    #[test]
    fn remembers_workload_until_retention_ends() {
        let mut idle = NodeConfigSpec::default();
        idle.former_workloads = former_workloads(&running("jobs", 1), &idle, 7);
        assert_eq!(idle.former_workloads, [("jobs/w0".to_owned(), 7)].into());

        assert_eq!(former_workloads(&idle, &idle, 8), idle.former_workloads);
        assert!(former_workloads(&idle, &running("jobs", 1), 8).is_empty());
        assert!(former_workloads(&idle, &idle, 7 + RETENTION).is_empty());
    }

    #[test]
    fn one_namespace_cannot_displace_others() {
        let live = NodeConfigSpec { former_workloads: [("jobs/w0".to_owned(), 1)].into(), ..running("flood", 900) };
        let former = former_workloads(&live, &NodeConfigSpec::default(), 2);

        assert_eq!(former.len(), MAX_NAMESPACE_ENTRIES + 1);
        assert!(former.contains_key("jobs/w0"));
    }
}
