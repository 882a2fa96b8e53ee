//! Admission of the namespace labels `nova.io/runtime-class` and `nova.io/mode`.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, NAMESPACE, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use serde_json::{Value, json};

use super::chart::refused;

const NEEDS_ADMIN: &str = "requires permission to update the RuntimeClass";

#[test]
#[ignore = "needs root and Kubernetes"]
fn labels_enrol_namespace() -> anyhow::Result<()> {
    let cluster = Cluster::api_server(&Artifacts::from_env()?)?;
    cluster.install_chart("--set runc.enabled=true")?;
    cluster.start_controller(1, &[])?;

    refuses_invalid_labels(&cluster)?;
    sets_class(&cluster, "nova", "nova-runc")?;
    sets_class(&cluster, "nova-runc", "nova")?;
    audit_mode_needs_admin(&cluster)?;
    disabled_class_fails_closed(&cluster)
}

fn refuses_invalid_labels(cluster: &Cluster) -> anyhow::Result<()> {
    for (namespace, label, message) in [
        ("default", "runtime-class=true", "must be nova or nova-runc"),
        ("default", "mode=enforce", "the only value"),
        (NAMESPACE, "runtime-class=nova", "own namespace"),
    ] {
        let command = format!("label namespace {namespace} nova.io/{label} --dry-run=server");
        wait_until(&format!("{label} is refused"), || refused(cluster.kubectl(&command), message))?;
    }

    Ok(())
}

fn sets_class(cluster: &Cluster, class: &str, other: &str) -> anyhow::Result<()> {
    cluster.kubectl(&format!("label namespace default nova.io/runtime-class={class} --overwrite"))?;
    let spec = wait_until("a new pod gets the class", || {
        let spec = admit(cluster, None)?;
        ensure!(spec["runtimeClassName"] == class, "{spec}");
        Ok(spec)
    })?;

    let explicit = admit(cluster, Some(class))?;
    for field in ["/overhead", "/nodeSelector", "/containers/0/readinessProbe"] {
        let expected = explicit.pointer(field).context(field)?;
        ensure!(spec.pointer(field) == Some(expected), "{field} differs: {spec}");
    }

    refused(admit(cluster, Some(other)), &format!("requires the class {class};"))
}

fn audit_mode_needs_admin(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl("create rolebinding owner --clusterrole=cluster-admin --user=owner")?;
    cluster.kubectl("create clusterrole creator --verb=create --resource=namespaces")?;
    cluster.kubectl("create clusterrolebinding creator --clusterrole=creator --user=owner")?;

    let new = json!({"metadata": {"name": "mine", "labels": {"nova.io/mode": "audit"}}}).to_string();
    let create = "create --raw=/api/v1/namespaces --filename=-";
    wait_until("a user cannot create it", || {
        refused(cluster.kubectl_input(&format!("{create} --as=owner"), &new), NEEDS_ADMIN)
    })?;
    cluster.kubectl_input(create, &new)?;

    let mut existing = cluster.get("namespace default")?;
    existing["metadata"]["labels"]["nova.io/mode"] = json!("audit");
    for subresource in ["", "/status", "/finalize"] {
        let replace = format!("replace --raw=/api/v1/namespaces/default{subresource} --filename=- --as=owner");
        refused(cluster.kubectl_input(&replace, &existing.to_string()), NEEDS_ADMIN).context(subresource)?;
    }

    let record = "label namespace default --dry-run=server nova.io/record-syscalls";
    refused(cluster.kubectl(&format!("{record}=true --as=owner")), "requires permission")?;
    refused(cluster.kubectl(&format!("{record}=yes")), "the only value")?;
    cluster.kubectl(&format!("{record}=true"))?;

    cluster.kubectl("label namespace default nova.io/mode=audit")?;
    cluster.kubectl("label namespace default team=a --as=owner").map(drop)
}

fn disabled_class_fails_closed(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.install_chart("--set runc.enabled=false")?;
    wait_until("new pods are refused", || refused(admit(cluster, None), "names no enabled class"))?;

    let label = "label namespace mine nova.io/runtime-class=nova-runc --dry-run=server";
    wait_until("the label is refused", || refused(cluster.kubectl(label), "must be nova;"))?;
    cluster.kubectl("label namespace default team-").map(drop)
}

/// Returns the spec that admission gives a pod with this class.
fn admit(cluster: &Cluster, class: Option<&str>) -> anyhow::Result<Value> {
    let container = json!({"name": "app", "image": "app", "readinessProbe": {"tcpSocket": {"port": 80}}});
    let pod = json!({"metadata": {"name": "app"}, "spec": {"runtimeClassName": class, "containers": [container]}});

    let mut admitted = cluster.request("POST", "/api/v1/namespaces/default/pods?dryRun=All", Some(&pod))?;
    Ok(admitted["spec"].take())
}
