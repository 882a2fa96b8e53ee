//! What a site does with `deploy/kubernetes`: it applies the manifests, with its own images and the supervisor's user in them.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use nova_e2e::kubernetes::{DryRunObject, NODE_NAME, Node, TIMEOUT};
use nova_e2e::lab::wait_for;
use nova_proto::uds::DRIVER;
use serde_json::{Value, json};

use super::supervisor::USER;

/// Where supervisors ask for sockets.
pub(crate) const BROKER: &str = "/run/aether/uds/broker.sock";
/// The namespace that a site makes for the manifests.
const NAMESPACE: &str = "nova-system";
/// Objects of examples are not for every cluster.
const EXAMPLE: &str = "example.yaml";
/// The DaemonSet of the driver.
const DAEMON_SET: &str = "nova-uds-csi";
/// Where its pods are.
const PODS: &str = "/api/v1/namespaces/kube-system/pods";

/// Applies all manifests, in the order of their names. What they run starts with the controllers.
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
            // Nothing else of what runs on nodes is needed here.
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
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy").join("kubernetes");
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

/// Waits until the kubelet has taken the driver in, as every scheduler and operator can see.
pub(crate) fn wait_registered(node: &Node) -> anyhow::Result<()> {
    wait_for("CSINode lists the driver", TIMEOUT, || {
        let found = node.request("GET", &format!("/apis/storage.k8s.io/v1/csinodes/{NODE_NAME}"), None)?;
        let drivers = found["spec"]["drivers"].as_array().map_or(&[][..], Vec::as_slice);
        if drivers.iter().any(|driver| driver["name"] == DRIVER) { Ok(()) } else { bail!("{}", found["spec"]) }
    })
}

/// Deletes the driver's pod and waits for the one that its DaemonSet makes instead. `meanwhile` is done while there is none.
pub(crate) fn replace_driver(node: &Node, while_down: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let old = driver_pods(node)?.pop().context("the driver has a pod")?;
    let name = old["metadata"]["name"].as_str().context("a name")?;
    node.request("DELETE", &format!("{PODS}/{name}"), None)?;
    while_down()?;
    wait_for("another pod of the driver", TIMEOUT, || {
        let pods = driver_pods(node)?;
        let is_new = |pod: &&Value| pod["metadata"]["uid"] != old["metadata"]["uid"];
        let new = pods.iter().find(is_new).context("there is none")?;
        ensure!(new["status"]["containerStatuses"][0]["state"]["running"].is_object(), "{}", new["status"]);
        Ok(())
    })?;
    wait_registered(node)
}

fn driver_pods(node: &Node) -> anyhow::Result<Vec<Value>> {
    let found = node.request("GET", &format!("{PODS}?labelSelector=app.kubernetes.io/name={DAEMON_SET}"), None)?;
    Ok(found["items"].as_array().cloned().unwrap_or_default())
}
