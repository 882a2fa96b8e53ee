//! Admission in a namespace with the label `nova.io/strict`.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use serde_json::{Value, json};

use super::chart::{merge, refused};

/// Everything that the chart can allow in other namespaces.
const VALUES: &str =
    "--set runc.enabled=true,admission.allowHostPath=true,admission.allowHostPID=true,admission.allowHostIPC=true";
const PODS: &str = "/api/v1/namespaces/default/pods";
const IMAGE: &str = "app@sha256:1111111111111111111111111111111111111111111111111111111111111111";
const LISTS: [&str; 3] = ["containers", "initContainers", "ephemeralContainers"];

#[test]
#[ignore = "needs root and Kubernetes"]
fn strict_namespace_rejects_weaker_pods() -> anyhow::Result<()> {
    let cluster = Cluster::api_server(&Artifacts::from_env()?)?;
    cluster.install_chart(VALUES)?;
    cluster.start_controller(1, &[])?;
    cluster.apply(json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node-1"}}))?;
    cluster.kubectl("run old --image=app --env=DB_PASSWORD=hunter2")?;

    enable_label(&cluster)?;
    wait_until("a hardened pod is admitted", || cluster.request("POST", PODS, Some(&pod("app", json!({})))))?;

    checks_pod_fields(&cluster)?;
    for list in LISTS {
        checks_container_fields(&cluster, list).context(list)?;
        checks_literal_values(&cluster, list).context(list)?;
    }
    checks_updates(&cluster)?;
    requires_profile(&cluster)?;
    fails_closed_without_webhook(&cluster)
}

fn enable_label(cluster: &Cluster) -> anyhow::Result<()> {
    wait_until("a misspelled value is refused", || {
        refused(cluster.kubectl("label namespace default nova.io/strict=yes --dry-run=server"), "to true or false")
    })?;

    cluster.kubectl("label namespace default nova.io/strict=true")?;
    wait_until("the label is in force", || refused(try_pod(cluster, json!({"runtimeClassName": null})), "is strict"))?;

    cluster.kubectl("create rolebinding owner --clusterrole=cluster-admin --user=owner")?;
    wait_until("the namespace's owner cannot remove the label", || {
        refused(cluster.kubectl("label namespace default nova.io/strict- --as=owner"), "requires permission")
    })
}

fn checks_pod_fields(cluster: &Cluster) -> anyhow::Result<()> {
    for (change, message) in [
        (json!({"runtimeClassName": "nova-runc"}), "set spec.runtimeClassName to nova"),
        (json!({"hostPID": true}), "remove spec.hostPID"),
        (json!({"hostIPC": true}), "remove spec.hostIPC"),
        (json!({"volumes": [{"name": "run", "hostPath": {"path": "/run"}}]}), "remove spec.volumes[run].hostPath"),
        (json!({"securityContext": null}), "set securityContext.runAsNonRoot"),
        (json!({"securityContext": {"runAsUser": 0}}), "set securityContext.runAsUser"),
    ] {
        refused(try_pod(cluster, change), message)?;
    }

    let own = container("app", json!({"securityContext": {"runAsNonRoot": true, "runAsUser": 1000}}));
    let root = json!({"runAsNonRoot": false, "runAsUser": 0});
    try_pod(cluster, json!({"securityContext": root, "initContainers": null, "containers": [own]}))
}

fn checks_container_fields(cluster: &Cluster, list: &str) -> anyhow::Result<()> {
    let context = |fields: Value| json!({"securityContext": fields});
    let reference = json!({"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "keys", "key": "key"}}});
    for (change, message) in [
        (context(json!({"runAsNonRoot": false})), "set securityContext.runAsNonRoot"),
        (context(json!({"runAsUser": 0})), "set securityContext.runAsUser"),
        (context(json!({"allowPrivilegeEscalation": true})), "set securityContext.allowPrivilegeEscalation"),
        (context(json!({"capabilities": {"drop": ["NET_RAW"]}})), "set securityContext.capabilities.drop"),
        (context(json!({"capabilities": {"add": ["NET_BIND_SERVICE"]}})), "remove securityContext.capabilities.add"),
        (context(json!({"readOnlyRootFilesystem": false})), "set securityContext.readOnlyRootFilesystem"),
        (
            context(Value::Null),
            "set securityContext.allowPrivilegeEscalation to false, set securityContext.capabilities.drop to [ALL], \
             set securityContext.readOnlyRootFilesystem to true",
        ),
        (json!({"image": "app:1"}), "set image"),
        (json!({"env": [reference]}), "replace env[KEY].valueFrom.secretKeyRef"),
        (json!({"envFrom": [{"secretRef": {"name": "keys"}}]}), "replace envFrom.secretRef"),
    ] {
        refused(try_container(cluster, list, change), &format!("in spec.{list}[second], {message}"))?;
    }

    Ok(())
}

fn checks_literal_values(cluster: &Cluster, list: &str) -> anyhow::Result<()> {
    for (name, value) in [("DB_PASSWORD", "hunter2"), ("DATABASE", "postgres://app:hunter2@db/app")] {
        let result = try_container(cluster, list, json!({"env": [{"name": name, "value": value}]}));
        ensure!(!format!("{result:?}").contains("hunter2"), "the refusal repeats the secret");
        refused(result, &format!("in spec.{list}[second], env[{name}].value holds"))?;
    }

    // A long list must stay within the policy's cost budget.
    let mut env: Vec<_> = (0..1000).map(|index| json!({"name": format!("V{index}"), "value": "plain"})).collect();
    env.push(json!({"name": "API_KEY", "value": "nova_credential_stripe"}));
    env.push(json!({"name": "TLS_SECRET", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "name"}}}));
    try_container(cluster, list, json!({"env": env, "envFrom": [{"configMapRef": {"name": "settings"}}]}))
}

fn checks_updates(cluster: &Cluster) -> anyhow::Result<()> {
    refused(cluster.kubectl("set image pod/app app=app:2"), "in spec.containers[app], set image")?;
    refused(cluster.kubectl("set image pod/app init=app:2"), "in spec.initContainers[init], set image")?;
    cluster.kubectl(&format!("set image pod/app app=other-{IMAGE}"))?;

    // A pod that predates the label cannot start new code.
    refused(cluster.kubectl(&format!("set image pod/old old={IMAGE}")), "spec.runtimeClassName")?;
    refused(cluster.kubectl(&format!("debug old --profile=restricted --image={IMAGE}")), "spec.runtimeClassName")
}

fn requires_profile(cluster: &Cluster) -> anyhow::Result<()> {
    wait_until("the node is told to refuse the container", || {
        let config = cluster.get("nodeconfig node-1")?.to_string();
        ensure!(config.contains("container app needs a syscall profile"), "{config}");
        Ok(())
    })?;

    refused(cluster.exec("default", "app", "true"), "exec would bypass")
}

fn fails_closed_without_webhook(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.stop_controller(1)?;
    refused(try_pod(cluster, json!({"runtimeClassName": null})), "spec.runtimeClassName")?;
    for list in LISTS {
        refused(try_container(cluster, list, json!({})), "failed calling webhook")?;
    }

    for name in ["app", "old"] {
        cluster.kubectl(&format!("label pod {name} tier=web"))?;
        cluster.kubectl(&format!("delete pod {name} --force"))?;
    }

    Ok(())
}

/// Returns a pod that the namespace accepts, with `change` merged into its spec.
fn pod(name: &str, change: Value) -> Value {
    let mut spec = json!({
        "runtimeClassName": "nova", "nodeName": "node-1", "securityContext": {"runAsNonRoot": true},
        "initContainers": [container("init", json!({}))], "containers": [container("app", json!({}))],
    });
    merge(&mut spec, change);
    json!({"metadata": {"name": name}, "spec": spec})
}

fn container(name: &str, change: Value) -> Value {
    let context =
        json!({"allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": {"drop": ["ALL"]}});
    let mut container = json!({"name": name, "image": IMAGE, "securityContext": context});
    merge(&mut container, change);
    container
}

fn try_pod(cluster: &Cluster, change: Value) -> anyhow::Result<()> {
    cluster.request("POST", &format!("{PODS}?dryRun=All"), Some(&pod("new", change))).map(drop)
}

/// Submits two containers in `list`, and applies `change` to the second.
fn try_container(cluster: &Cluster, list: &str, change: Value) -> anyhow::Result<()> {
    let spec = json!({list: [container("first", json!({})), container("second", change)]});
    if list != "ephemeralContainers" {
        return try_pod(cluster, spec);
    }

    cluster.request("PUT", &format!("{PODS}/app/ephemeralcontainers?dryRun=All"), Some(&pod("app", spec))).map(drop)
}
