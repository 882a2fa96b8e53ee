//! Bare pods that share a ServiceAccount, as agent-sandbox creates them, with a host service and a ceiling.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, IMAGE, NODES, wait_until};
use serde_json::json;

use super::agent::{SERVER, Site};
use super::query;

const NAMESPACE: &str = "sandboxes";
/// The chart values that expose kube-proxy's health check, which stands for an agent on the node.
pub(super) const HOST_SERVICE_VALUES: &str = "--set hostServices[0].name=health,hostServices[0].port=10256";
const HOST_SERVICE_URL: &str = "http://10.88.0.12:10256/healthz";

pub(super) fn grant_per_pod(cluster: &Cluster) -> anyhow::Result<()> {
    Site::run(cluster, NAMESPACE, "shared", |site| {
        deploy(site)?;
        separates_pods(cluster)?;

        let result = enforces_ceiling(cluster);
        cluster.kubectl("delete policyceilings --all")?;
        result
    })
}

fn deploy(site: &Site<'_>) -> anyhow::Result<()> {
    let first = json!({"labels": {"sandbox": "a"}});
    let rules = json!([
        {"from": {"workload": "server"}, "to": {"labels": {"sandbox": "a"}, "port": 8080}},
        {"from": first, "to": {"service": "server", "port": 80}},
        {"from": first, "to": {"host_service": "health", "port": 10256}},
    ]);
    site.apply("nova.io/v1alpha1", "Policy", json!({"name": "boxes"}), json!({"rules": rules}))?;
    site.cluster.kubectl(&format!("create serviceaccount box -n {NAMESPACE}"))?;

    for name in ["a", "b"] {
        let ports = json!([{"containerPort": 8080}]);
        let spec = json!({
            "runtimeClassName": "nova-runc", "serviceAccountName": "box", "nodeName": NODES[1],
            "terminationGracePeriodSeconds": 1, "dnsPolicy": "None", "dnsConfig": {"nameservers": ["192.0.2.53"]},
            "containers": [{"name": "main", "image": IMAGE, "command": ["sh", "-c", SERVER], "ports": ports}],
        });
        site.apply("v1", "Pod", json!({"name": name, "labels": {"sandbox": name}}), spec)?;
    }
    site.cluster.kubectl(&format!("wait -n {NAMESPACE} pod --all --for=condition=Ready --timeout=5m")).map(drop)
}

fn separates_pods(cluster: &Cluster) -> anyhow::Result<()> {
    for url in ["http://server/", HOST_SERVICE_URL, "http://health.host.internal:10256/healthz"] {
        wait_until("the selected pod is allowed", || fetch(cluster, "a", url))?;
        ensure!(fetch(cluster, "b", url).is_err(), "the other pod reached {url}");
    }

    let addresses = query(cluster, &format!("pods a b -n {NAMESPACE}"), ".items[*].status.podIP")?;
    fetch(cluster, "server", &format!("http://{}:8080/", addresses[0]))?;
    ensure!(fetch(cluster, "server", &format!("http://{}:8080/", addresses[1])).is_err(), "the other pod is reachable");

    // A pod of a warm pool gets its labels when it is claimed.
    cluster.kubectl(&format!("label -n {NAMESPACE} pod b sandbox=a --overwrite"))?;
    wait_until("the relabelled pod is allowed", || fetch(cluster, "b", "http://server/")).map(drop)
}

fn enforces_ceiling(cluster: &Cluster) -> anyhow::Result<()> {
    let ceiling = |key: &str| {
        let selector = json!({"matchLabels": {"kubernetes.io/metadata.name": NAMESPACE}});
        cluster.apply(json!({
            "apiVersion": "nova.io/v1alpha1", "kind": "PolicyCeiling", "metadata": {"name": "no-node"},
            "spec": {"namespaceSelector": selector, "deny": [{key: "*"}]},
        }))
    };
    ensure!(ceiling("hostservice").is_err(), "a misspelled ceiling was accepted");
    ceiling("host_service")?;

    cluster
        .kubectl(&format!("wait -n {NAMESPACE} policy/boxes --for=jsonpath={{.status.state}}=Limited --timeout=2m"))?;
    wait_until("the ceiling applies", || fetch(cluster, "a", HOST_SERVICE_URL).err().context("allowed"))?;
    fetch(cluster, "a", "http://server/").map(drop)
}

fn fetch(cluster: &Cluster, pod: &str, url: &str) -> anyhow::Result<String> {
    cluster.exec(NAMESPACE, pod, &format!("wget -q -O - {url}"))
}
