//! Installs the chart with only the CSI driver, and runs this build's binary in place of the image.

use anyhow::{Context, bail, ensure};
use nova_e2e::kubernetes::{Cluster, NAMESPACE, NODE_NAME, TIMEOUT};
use nova_e2e::lab::wait_for;
use nova_proto::uds::DRIVER;
use serde_json::Value;

use super::supervisor::USER;

/// Path of the broker socket.
pub(crate) const BROKER: &str = "/run/aether/uds/broker.sock";
/// Name of the driver's DaemonSet.
const DAEMON_SET: &str = "nova-uds-csi";
/// API path of the driver's pods.
const PODS: &str = "/api/v1/namespaces/nova-system/pods";

/// Installs the chart. The driver's pod starts once Kubernetes' controllers are running.
pub(crate) fn apply(node: &Cluster) -> anyhow::Result<()> {
    let broker = format!("--broker-socket={BROKER},--supervisor-uid={USER},--supervisor-gid={USER}");
    node.install_chart(&format!("--set kata.enabled=false --set csi.extraArgs={{{broker}}}"))?;
    let mut daemon_set = node.get(&format!("daemonset {DAEMON_SET} --namespace={NAMESPACE}"))?;
    node.mount_binaries(&mut daemon_set["spec"]["template"]["spec"]);
    node.kubectl_input("replace --filename=-", &daemon_set.to_string()).map(drop)
}

/// Waits until the kubelet has registered the driver and listed it in the CSINode object.
pub(crate) fn wait_registered(node: &Cluster) -> anyhow::Result<()> {
    wait_for("CSINode lists the driver", TIMEOUT, || {
        let found = node.request("GET", &format!("/apis/storage.k8s.io/v1/csinodes/{NODE_NAME}"), None)?;
        let drivers = found["spec"]["drivers"].as_array().map_or(&[][..], Vec::as_slice);
        if drivers.iter().any(|driver| driver["name"] == DRIVER) { Ok(()) } else { bail!("{}", found["spec"]) }
    })
}

/// Deletes the driver's pod and waits for the DaemonSet to replace it. `while_down` runs in between.
pub(crate) fn replace_driver(node: &Cluster, while_down: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let old = driver_pods(node)?.pop().context("the driver has no pod")?;
    let name = old["metadata"]["name"].as_str().context("pod has no name")?;
    node.request("DELETE", &format!("{PODS}/{name}"), None)?;
    while_down()?;

    wait_for("a new driver pod is running", TIMEOUT, || {
        let pods = driver_pods(node)?;
        let is_new = |pod: &&Value| pod["metadata"]["uid"] != old["metadata"]["uid"];
        let new = pods.iter().find(is_new).context("no new pod")?;
        ensure!(new["status"]["containerStatuses"][0]["state"]["running"].is_object(), "{}", new["status"]);
        Ok(())
    })?;

    wait_registered(node)
}

fn driver_pods(node: &Cluster) -> anyhow::Result<Vec<Value>> {
    let found = node.request("GET", &format!("{PODS}?labelSelector=app.kubernetes.io/name={DAEMON_SET}"), None)?;
    Ok(found["items"].as_array().cloned().unwrap_or_default())
}
