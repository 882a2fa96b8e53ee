//! Deploys `deploy/kubernetes` as an operator would: applies the manifests after filling in the images and the
//! supervisor's user.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use nova_e2e::kubernetes::{DryRunObject, NODE_NAME, Node, TIMEOUT};
use nova_e2e::lab::wait_for;
use nova_proto::uds::DRIVER;
use nova_testkit::workspace_root;
use serde_json::{Value, json};

use super::supervisor::USER;

/// Path of the broker socket.
pub(crate) const BROKER: &str = "/run/aether/uds/broker.sock";
/// Namespace that the operator creates for the manifests.
const NAMESPACE: &str = "nova-system";
/// The example manifest, which is not part of a deployment.
const EXAMPLE: &str = "example.yaml";
/// Name of the driver's DaemonSet.
const DAEMON_SET: &str = "nova-uds-csi";
/// API path of the driver's pods.
const PODS: &str = "/api/v1/namespaces/kube-system/pods";

/// Applies all manifests in file name order. Their pods start once the controllers are running.
pub(crate) fn apply(node: &Node) -> anyhow::Result<()> {
    node.request("POST", "/api/v1/namespaces", Some(&json!({"metadata": {"name": NAMESPACE}})))?;
    let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
    for file in manifests()? {
        for DryRunObject { collection, mut object } in node.dry_run(&file)? {
            let kind = object["kind"].as_str().unwrap_or_default().to_owned();
            let is_driver = kind == "DaemonSet" && object["metadata"]["name"] == DAEMON_SET;
            if is_driver {
                customize_driver_pod(node, &mut object["spec"]["template"]["spec"]);
            }
            // The other DaemonSets are not needed here.
            if is_driver || kind != "DaemonSet" {
                node.request("POST", &collection, Some(&object))?;
            }
            *kinds.entry(kind).or_default() += 1;
        }
    }
    println!("applied: {kinds:?}");
    for kind in ["CSIDriver", "DaemonSet", "CustomResourceDefinition", "ValidatingWebhookConfiguration"] {
        ensure!(kinds.contains_key(kind), "no manifest has a {kind}");
    }
    Ok(())
}

fn manifests() -> anyhow::Result<Vec<PathBuf>> {
    let dir = workspace_root().join("deploy/kubernetes");
    let mut files: Vec<_> = fs::read_dir(&dir)?.flatten().map(|entry| entry.path()).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "yaml") && !file.ends_with(EXAMPLE));
    files.sort();
    Ok(files)
}

fn customize_driver_pod(node: &Node, pod: &mut Value) {
    node.mount_binaries(pod);
    if let Some(args) = pod["containers"][0]["args"].as_array_mut() {
        args.push(json!(format!("--broker-socket={BROKER}")));
        args.extend(["uid", "gid"].map(|id_kind| json!(format!("--supervisor-{id_kind}={USER}"))));
    }
}

/// Waits until the kubelet has registered the driver and listed it in the CSINode object.
pub(crate) fn wait_registered(node: &Node) -> anyhow::Result<()> {
    wait_for("CSINode lists the driver", TIMEOUT, || {
        let found = node.request("GET", &format!("/apis/storage.k8s.io/v1/csinodes/{NODE_NAME}"), None)?;
        let drivers = found["spec"]["drivers"].as_array().map_or(&[][..], Vec::as_slice);
        if drivers.iter().any(|driver| driver["name"] == DRIVER) { Ok(()) } else { bail!("{}", found["spec"]) }
    })
}

/// Deletes the driver's pod and waits for the DaemonSet to replace it. `while_down` runs in between.
pub(crate) fn replace_driver(node: &Node, while_down: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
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

fn driver_pods(node: &Node) -> anyhow::Result<Vec<Value>> {
    let found = node.request("GET", &format!("{PODS}?labelSelector=app.kubernetes.io/name={DAEMON_SET}"), None)?;
    Ok(found["items"].as_array().cloned().unwrap_or_default())
}
