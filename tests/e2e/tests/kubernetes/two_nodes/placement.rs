//! Pins the controller to `node-2`, while the kubelet of `node-1` tries to attract it.

use anyhow::ensure;
use nova_e2e::kubernetes::{Cluster, IMAGE, NAMESPACE, wait_until};
use serde_json::{Value, json};

use super::chart::refused;
use super::query;
use super::release::wait_ready;

const LABEL: &str = "node-restriction.kubernetes.io/pool";
const INTRUDER: &str = "intruder";

pub(super) fn pin_controller(cluster: &Cluster) -> anyhow::Result<()> {
    let output = helm_test(cluster)?;
    ensure!(output.contains("the controller is not pinned"), "{output}");

    cluster.kubectl(&format!("create namespace {INTRUDER}"))?;
    cluster.kubectl(&format!("label node node-2 pool=system {LABEL}=system"))?;
    let result = stays_on_its_node(cluster).and_then(|()| helm_test_finds_tenant(cluster));

    cluster.kubectl(&format!("delete namespace {INTRUDER}"))?;
    cluster.kubectl(&format!("delete pod nova-placement --namespace={NAMESPACE} --ignore-not-found"))?;
    select(cluster, &json!({"pool": null, LABEL: null}))?;
    cluster.kubectl(&format!("label nodes --all pool- {LABEL}-"))?;
    result
}

fn stays_on_its_node(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl("--token=node-1 label node node-1 pool=system")?;
    refused(cluster.kubectl(&format!("--token=node-1 label node node-1 {LABEL}=system")), "not allowed to modify")?;
    select(cluster, &json!({"pool": "system", LABEL: "system"}))?;

    // The topology spread constraint would put one replica on node-1 if it matched.
    let replicas = format!("pods --namespace={NAMESPACE} --selector=app.kubernetes.io/name=nova-controller");
    let nodes = query(cluster, &replicas, ".items[*].spec.nodeName")?;
    ensure!(nodes == ["node-2", "node-2"], "{nodes:?}");

    let name = query(cluster, &replicas, ".items[0].metadata.name")?.concat();
    let uid = query(cluster, &replicas, ".items[0].metadata.uid")?.concat();
    let binding = format!("--bound-object-kind=Pod --bound-object-name={name} --bound-object-uid={uid}");
    let request = format!("create token nova-controller --namespace={NAMESPACE} {binding}");
    cluster.kubectl(&format!("--token=node-2 {request}"))?;
    refused(cluster.kubectl(&format!("--token=node-1 {request}")), "forbidden")
}

fn helm_test_finds_tenant(cluster: &Cluster) -> anyhow::Result<()> {
    wait_until("the pods of earlier steps have left node-2", || helm_test(cluster))?;

    let overrides = json!({"spec": {"nodeName": "node-2", "terminationGracePeriodSeconds": 1}});
    cluster.kubectl(&format!("run app --namespace={INTRUDER} --image={IMAGE} --overrides={overrides}"))?;
    refused(helm_test(cluster), "pod intruder/app runs on the controller's node node-2")
}

fn select(cluster: &Cluster, selector: &Value) -> anyhow::Result<()> {
    cluster.install_chart(&format!("--reset-then-reuse-values --set-json=controller.nodeSelector={selector}"))?;
    wait_ready(cluster)
}

/// Returns Helm's output together with the pod's log.
fn helm_test(cluster: &Cluster) -> anyhow::Result<String> {
    cluster.on("control", &format!("helm test nova --namespace={NAMESPACE} --filter=name=nova-placement 2>&1"))
}
