//! A controller that is pinned to `node-2`, and a hostile `node-1`.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, NAMESPACE, NODES, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use serde_json::{Value, json};

use super::chart::refused;

const LABEL: &str = "node-restriction.kubernetes.io/pool";

#[test]
#[ignore = "needs root and Kubernetes"]
fn node_cannot_attract_controller() -> anyhow::Result<()> {
    let stage = Artifacts::from_env()?;
    let cluster = Cluster::api_server(&stage)?;
    for node in NODES {
        cluster.apply(json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": node}}))?;
    }
    cluster.kubectl(&format!("label node node-2 pool=system {LABEL}=system"))?;

    selector_needs_protected_label(&cluster)?;
    privileged_pods_are_pinned(&cluster)?;
    patches_only_own_labels(&cluster)?;
    refuses_mirror_pod(&cluster)?;
    helm_test_finds_exposed_keys(&cluster, &stage)
}

fn selector_needs_protected_label(cluster: &Cluster) -> anyhow::Result<()> {
    let install = |selector: Value| cluster.install_chart(&format!("--set-json=controller.nodeSelector={selector}"));
    let notes = format!("get notes nova --namespace={NAMESPACE}");

    cluster.install_chart("")?;
    ensure!(cluster.helm(&notes)?.contains("not pinned"), "a default installation must warn");

    for selector in [
        json!({"pool": "system"}),
        json!({"kubernetes.io/hostname": "node-2"}),
        json!({"node-restriction.kubernetes.io.example.com/pool": "system"}),
        json!({"pool": "system", LABEL: null}),
    ] {
        refused(install(selector), "controller.nodeSelector needs a label")?;
    }

    install(json!({"pool": "system", LABEL: "system"}))?;
    ensure!(!cluster.helm(&notes)?.contains("not pinned"), "a pinned installation must not warn");

    cluster.kubectl("--token=node-1 label node node-1 pool=system")?;
    refused(cluster.kubectl(&format!("--token=node-1 label node node-1 {LABEL}=system")), "not allowed to modify")
}

/// Checks every pod and hook of the chart that has a ServiceAccount in nova's namespace, other than the agent's.
fn privileged_pods_are_pinned(cluster: &Cluster) -> anyhow::Result<()> {
    let mut pinned = Vec::new();
    for object in render(cluster)? {
        let spec = object.pointer("/spec/template/spec").unwrap_or(&object["spec"]);
        let Some(account) = spec["serviceAccountName"].as_str() else { continue };
        if object["metadata"]["namespace"] == NAMESPACE && account != "nova-node" {
            ensure!(spec["nodeSelector"][LABEL] == "system", "{} is not pinned", object["metadata"]);
            pinned.push(object["metadata"]["name"].clone());
        }
    }

    ensure!(pinned == ["nova-controller", "nova-placement", "nova-uninstall"], "{pinned:?}");
    Ok(())
}

fn patches_only_own_labels(cluster: &Cluster) -> anyhow::Result<()> {
    // The hook's own role exists only during `helm uninstall`.
    let binding = format!("--clusterrole=nova-controller --serviceaccount={NAMESPACE}:nova-uninstall");
    cluster.kubectl(&format!("create clusterrolebinding uninstall {binding}"))?;

    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "gone", "uid": "gone"});
    for account in ["nova-controller", "nova-uninstall"] {
        let patch = format!("patch node node-1 --type=merge --as=system:serviceaccount:{NAMESPACE}:{account}");
        // kubectl reads the object before it patches it.
        let reader = format!("--clusterrole=system:node-proxier --serviceaccount={NAMESPACE}:{account}");
        cluster.kubectl(&format!("create clusterrolebinding {account}-reader {reader}"))?;

        for change in [
            json!({"metadata": {"labels": {LABEL: "system"}}}),
            json!({"metadata": {"labels": {"pool": null}}}),
            json!({"metadata": {"labels": {"pool": "other", "nova.io/ready": "true"}}}),
            json!({"metadata": {"annotations": {"note": ""}}}),
            json!({"metadata": {"finalizers": ["example.com/keep"]}}),
            json!({"metadata": {"ownerReferences": [owner]}}),
            json!({"spec": {"unschedulable": true}}),
            json!({"spec": {"taints": [{"key": "evict", "effect": "NoExecute"}]}}),
        ] {
            let command = format!("{patch} --dry-run=server --patch={change}");
            wait_until(&format!("{change} is refused"), || refused(cluster.kubectl(&command), "nova may change only"))?;
        }

        for value in [json!("true"), Value::Null] {
            let change = json!({"metadata": {"labels": {"nova.io/ready": value, "nova.io/kata": value}}});
            cluster.kubectl(&format!("{patch} --patch={change}"))?;
        }
    }

    Ok(())
}

fn refuses_mirror_pod(cluster: &Cluster) -> anyhow::Result<()> {
    let uid = cluster.get("node node-1")?["metadata"]["uid"].take();
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": "static", "namespace": NAMESPACE, "annotations": {"kubernetes.io/config.mirror": "hash"},
            "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": "node-1", "uid": uid, "controller": true}],
        },
        "spec": {"nodeName": "node-1", "containers": [{"name": "app", "image": "app"}]},
    });
    let create = "--token=node-1 create --dry-run=server --validate=false --filename=-";
    cluster.kubectl_input(create, &pod.to_string())?;

    pod["metadata"]["labels"] =
        cluster.get(&format!("service nova-webhook -n {NAMESPACE}"))?["spec"]["selector"].take();
    refused(cluster.kubectl_input(create, &pod.to_string()), "a static pod would receive")
}

/// Runs the test pod's command with its ServiceAccount.
fn helm_test_finds_exposed_keys(cluster: &Cluster, stage: &Artifacts) -> anyhow::Result<()> {
    let objects = render(cluster)?;
    let pod = objects.iter().find(|object| object["metadata"]["name"] == "nova-placement").context("no test pod")?;
    let account = pod["spec"]["serviceAccountName"].as_str().context("no ServiceAccount")?;
    let kubeconfig = cluster.kubeconfig(NAMESPACE, account, Some("node-2"))?;

    let container = &pod["spec"]["containers"][0];
    let words: Vec<Vec<String>> = serde_json::from_value(json!([container["command"], container["args"]]))?;
    let check = format!("KUBECONFIG={kubeconfig} '{}'/{}", stage.bins.display(), words.concat().join(" "));

    cluster.kubectl("create serviceaccount default --namespace=kube-system")?;
    add_pod(cluster, "kube-system", "system", json!({"nodeName": "node-2"}))?;
    add_pod(cluster, "default", "distant", json!({"nodeName": "node-1"}))?;
    cluster.on("control", &check)?;

    add_pod(cluster, "default", "tenant", json!({"nodeName": "node-2"}))?;
    refused(cluster.on("control", &check), "pod default/tenant runs on the controller's node node-2")?;

    // A rollout does not delete a replica that its kubelet has reported as failed.
    add_pod(cluster, NAMESPACE, "old", json!({"nodeName": "node-1", "serviceAccountName": "nova-controller"}))?;
    let failed = json!({"status": {"phase": "Failed"}});
    cluster.kubectl(&format!("patch pod old --namespace={NAMESPACE} --subresource=status --patch={failed}"))?;
    refused(cluster.on("control", &check), "pod old exposes the keys to node-1")
}

fn add_pod(cluster: &Cluster, namespace: &str, name: &str, mut spec: Value) -> anyhow::Result<()> {
    spec["containers"] = json!([{"name": "app", "image": "app"}]);
    let pod = json!({"metadata": {"name": name}, "spec": spec});
    cluster.request("POST", &format!("/api/v1/namespaces/{namespace}/pods"), Some(&pod)).map(drop)
}

/// Returns the release's objects, including hooks.
fn render(cluster: &Cluster) -> anyhow::Result<Vec<Value>> {
    let script = format!(
        "{{ helm get manifest nova -n {NAMESPACE}; helm get hooks nova -n {NAMESPACE}; }} |
         kubectl create --dry-run=client --validate=false --output=json --filename=-"
    );
    let objects = cluster.on("control", &script)?;
    Ok(serde_json::Deserializer::from_str(&objects).into_iter().collect::<Result<_, _>>()?)
}
