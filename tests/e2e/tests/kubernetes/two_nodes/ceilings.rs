//! The ways around a PolicyCeiling, and what `kubectl get` shows of it.

use anyhow::ensure;
use nova_e2e::kubernetes::{Cluster, IMAGE, wait_until};
use serde_json::json;

use super::chart::refused;
use super::query;

const NAMESPACE: &str = "capped";

pub(super) fn refuse_bypasses(cluster: &Cluster) -> anyhow::Result<()> {
    let checks = [deploy, shows_limits, refuses_inline_volume, checks_listed_address];
    let result = checks.into_iter().try_for_each(|check| check(cluster));
    cluster.kubectl(&format!("delete namespace/{NAMESPACE} policyceiling/{NAMESPACE}"))?;
    result
}

fn deploy(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.apply(include_str!("apps/ceilings.yaml"))?;
    cluster.kubectl(&format!("wait -n {NAMESPACE} pod/client --for=condition=Ready --timeout=3m")).map(drop)
}

fn shows_limits(cluster: &Cluster) -> anyhow::Result<()> {
    let ceilings = cluster.kubectl("get policyceilings")?;
    ensure!(ceilings.contains("ALLOW") && ceilings.contains("api.lab.test"), "{ceilings}");

    wait_until("only one rule is in force", || {
        let row = cluster.kubectl(&format!("get policies.nova.io -n {NAMESPACE} --no-headers"))?;
        ensure!(row.split_whitespace().take(3).eq(["app", "Limited", "1"]), "{row}");
        Ok(())
    })
}

fn refuses_inline_volume(cluster: &Cluster) -> anyhow::Result<()> {
    let volume = json!({"name": "share", "csi": {"driver": "smb.csi.k8s.io"}});
    let spec =
        json!({"serviceAccountName": "app", "containers": [{"name": "app", "image": IMAGE}], "volumes": [volume]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "share"}, "spec": spec});

    let created = cluster.kubectl_input(&format!("create -n {NAMESPACE} --filename=-"), &pod.to_string());
    refused(created, "admission.inlineCSIDrivers")
}

/// Lists another node's address for a pod that has none yet.
fn checks_listed_address(cluster: &Cluster) -> anyhow::Result<()> {
    let address = query(cluster, "node node-2", ".status.addresses[0].address")?.concat();
    let uid = query(cluster, &format!("pod pending -n {NAMESPACE}"), ".metadata.uid")?.concat();
    cluster.apply(json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": "listed", "namespace": NAMESPACE, "labels": {"kubernetes.io/service-name": "listed"}},
        "addressType": "IPv4", "ports": [{"port": 6443}],
        "endpoints": [{"addresses": [address], "targetRef": {"kind": "Pod", "name": "pending", "uid": uid}}],
    }))?;

    wait_until("the ceiling stops the call", || {
        cluster.exec(NAMESPACE, "client", "! wget -q -O - http://listed:6443")?;
        let records =
            cluster.on("node-1", &format!("grep -h '\"tenant\":\"{NAMESPACE}\"' /var/lib/nova/[ab]/audit.jsonl"))?;

        let is_stopped = |line: &str| line.contains(r#""reason":"ceiling""#) && line.contains("app.capped.nova");
        ensure!(records.lines().any(is_stopped), "{records}");
        Ok(())
    })
}
