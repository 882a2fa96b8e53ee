//! Publishes the PodInventory of each node.
//!
//! It has its own watch, because it follows the pods' statuses, and must not wait while rules are compiled.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::ObjectMeta;
use kube::runtime::watcher::Config;
use nova_kube_api::inventory::{ListedPod, PodInventory, PodInventorySpec};
use nova_kube_api::names;
use tokio::time::{sleep, timeout};

use crate::cache::{Cache, Objects, Watches, by_name};
use crate::cluster::unfinished_pods;
use crate::ingress::IngressControllers;
use crate::pods::{PodInfo, is_stable_label};
use crate::writes::{Write, Writer, owned_by};

/// Maximum number of pods in one inventory, which then stays below the 1.5 MiB that etcd accepts.
const MAX_PODS: usize = 1000;
/// Maximum size of one pod's labels as JSON. Every supervisor holds them.
const MAX_LABEL_BYTES: usize = 1024;
const COALESCE_INTERVAL: Duration = Duration::from_millis(20);
/// Time after which failed writes are repeated, and new Nodes are noticed.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(PartialEq)]
struct ScheduledPod {
    node: String,
    listed: ListedPod,
}

/// Keeps the inventories current for one leadership term.
pub(crate) async fn run(nodes: &Cache<ObjectMeta>, ingress: IngressControllers, writer: &Writer<'_>) -> Infallible {
    let mut watches = Watches::default();
    let trim = move |pod| ScheduledPod::trim(pod, &ingress);
    let pods = watches.add(Api::all(writer.client.clone()), unfinished_pods(), trim);
    let published = watches.add(Api::all(writer.client.clone()), Config::default(), Some);

    let changed = watches.changed();
    loop {
        let _elapsed = timeout(RETRY_INTERVAL, changed.notified()).await;
        sleep(COALESCE_INTERVAL).await;

        if let (Some(pods), Some(nodes), Some(published)) = (pods.get(), nodes.get(), published.get()) {
            writer.write_all(&plan(&pods, &nodes, &published)).await;
        }
    }
}

fn plan(pods: &Objects<ScheduledPod>, nodes: &Objects<ObjectMeta>, published: &Objects<PodInventory>) -> Vec<Write> {
    let mut by_node: BTreeMap<&str, Vec<&ListedPod>> = BTreeMap::new();
    for pod in pods.values() {
        by_node.entry(&pod.node).or_default().push(&pod.listed);
    }

    let mut writes = Vec::new();
    for ((_, name), node) in nodes.iter() {
        // Any number of pods can be bound to a node, but only those that it runs get an address.
        let mut listed = by_node.remove(name.as_str()).unwrap_or_default();
        listed.sort_by_key(|pod| pod.ips.is_empty());
        listed.truncate(MAX_PODS);

        let live = by_name(published, name);
        if live.iter().flat_map(|live| &live.spec.pods).ne(listed.iter().copied()) {
            let metadata = owned_by("Node", node, live.map(|live| &live.metadata));
            let spec = PodInventorySpec { pods: listed.into_iter().cloned().collect() };
            writes.push(Write::PodInventory(Box::new(PodInventory { metadata, spec })));
        }
    }

    writes
}

impl ScheduledPod {
    fn trim(Pod { metadata, spec, status }: Pod, ingress: &IngressControllers) -> Option<Self> {
        let spec = spec?;
        if PodInfo::is_mirror(&metadata) {
            return None;
        }

        let ips = status.and_then(|status| status.pod_ips).into_iter().flatten().map(|address| address.ip);
        let mut listed =
            ListedPod { uid: metadata.uid?, namespace: metadata.namespace?, ips: ips.collect(), ..Default::default() };

        let labels = metadata.labels.unwrap_or_default();
        listed.trusted_headers = ingress.trusted_headers(&listed.namespace, &labels);

        if spec.runtime_class_name.as_deref().is_some_and(names::is_nova_class) {
            listed.workload = names::workload_id(&spec.service_account_name?);
            if let (Some(hostname), Some(subdomain)) = (spec.hostname, spec.subdomain) {
                listed.dns_name = format!("{hostname}.{subdomain}");
            }
        } else if listed.ips.is_empty() {
            return None;
        } else if spec.host_network == Some(true) {
            listed.host_network = true;
            if !std::mem::take(&mut listed.trusted_headers).is_empty() {
                tracing::warn!(
                    "an ingress controller in {} has hostNetwork, so its address does not identify it; list its nodes \
                     in the ports' trusted_proxies instead",
                    listed.namespace
                );
            }
        } else {
            listed.labels = selectable_labels(labels);
        }

        Some(Self { node: spec.node_name?, listed })
    }
}

/// Returns the stable labels, and leaves out the longest ones beyond [`MAX_LABEL_BYTES`].
fn selectable_labels(labels: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut labels: Vec<_> = labels.into_iter().filter(|(key, _)| is_stable_label(key)).collect();
    labels.sort_by_key(|(key, value)| key.len() + value.len());

    let mut size = 0;
    labels.retain(|(key, value)| {
        size += key.len() + value.len() + r#""":"","#.len();
        size <= MAX_LABEL_BYTES
    });
    labels.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn listed(changes: &Value) -> Option<ListedPod> {
        let mut pod = json!({
            "metadata": {"uid": "u", "namespace": "shop", "labels": {"app": "web", "pod-template-hash": "x"}},
            "spec": {"nodeName": "n1", "serviceAccountName": "web", "containers": []},
            "status": {"podIPs": [{"ip": "10.0.0.1"}]},
        });
        json_patch::merge(&mut pod, changes);

        let ingress = IngressControllers::parse(r#"[{"namespace": "shop", "labels": {"role": "edge"}}]"#).unwrap();
        ScheduledPod::trim(from_value(pod).unwrap(), &ingress).map(|pod| pod.listed)
    }

    #[test]
    fn lists_stable_labels() {
        assert_eq!(json!(listed(&json!({})).unwrap().labels), json!({"app": "web"}));
    }

    #[test]
    fn lists_only_nova_pods_before_they_start() {
        assert_eq!(listed(&json!({"status": null})), None);
        assert_eq!(listed(&json!({"status": null, "spec": {"runtimeClassName": "nova"}})).unwrap().workload, "web");
    }

    #[test]
    fn marks_ingress_controller_with_own_address() {
        let headers =
            |spec| listed(&json!({"metadata": {"labels": {"role": "edge"}}, "spec": spec})).unwrap().trusted_headers;
        assert_eq!(headers(json!({})), ["x-forwarded-for", "x-forwarded-proto"]);
        assert_eq!(headers(json!({"runtimeClassName": "nova"})).len(), 2);
        assert!(headers(json!({"hostNetwork": true})).is_empty());
        assert!(listed(&json!({})).unwrap().trusted_headers.is_empty());
    }

    #[test]
    fn ignores_mirror_pod() {
        assert_eq!(listed(&json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}}})), None);
    }

    #[test]
    fn bounds_labels() {
        let labels: BTreeMap<_, _> = (0..500).map(|index| (format!("label-{index}"), "value")).collect();
        let pod = listed(&json!({"metadata": {"labels": labels}})).unwrap();

        assert!(json!(pod.labels).to_string().len() <= MAX_LABEL_BYTES + 1);
        assert_eq!(pod.labels["app"], "web");
    }
}
