//! The label `nova.io/strict`. The nodes have no Kata, so the pods that run are created before it, with `nova-runc`.

use anyhow::ensure;
use nova_e2e::kubernetes::{Cluster, IMAGE, wait_until};
use serde_json::{Value, json};

use super::chart::refused;
use super::syscalls::add_profile;

const STRICT: &str = "strict";

pub(super) fn enforce_label(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl(&format!("create namespace {STRICT}"))?;
    let result = run_cases(cluster);
    cluster.kubectl(&format!("delete namespace {STRICT}"))?;
    result
}

fn run_cases(cluster: &Cluster) -> anyhow::Result<()> {
    let image = add_profile(cluster, STRICT, "busybox", &[])?;
    hardened_pod_runs(cluster, &image)?;

    let mut gated = pod("gated", "nova-runc", IMAGE);
    gated["spec"]["schedulingGates"] = json!([{"name": "example.com/label"}]);
    cluster.apply(gated)?;

    cluster.kubectl(&format!("label namespace {STRICT} nova.io/strict=true"))?;
    wait_until("exec is refused", || refused(cluster.exec(STRICT, "old", "true"), "exec would bypass"))?;
    let debug = format!("debug old -n {STRICT} --profile=restricted --image={image}");
    refused(cluster.kubectl(&debug), "set spec.runtimeClassName to nova")?;
    admits_only_hardened_kata_pods(cluster, &image)?;

    // The label alone makes the node refuse a container without a profile.
    cluster.kubectl(&format!("patch pod gated -n {STRICT} --patch={}", json!({"spec": {"schedulingGates": null}})))?;
    wait_for_output(cluster, "events --for=pod/gated", "container app needs a syscall profile")
}

/// The shim and the probe helper must work with the settings that the label requires.
fn hardened_pod_runs(cluster: &Cluster, image: &str) -> anyhow::Result<()> {
    wait_until("the pod is admitted", || cluster.apply(pod("old", "nova-runc", image)))?;
    cluster.kubectl(&format!("wait -n {STRICT} --for=condition=Ready pod/old --timeout=3m"))?;
    wait_for_output(cluster, "logs old", "'/denied': Operation not permitted")
}

fn admits_only_hardened_kata_pods(cluster: &Cluster, image: &str) -> anyhow::Result<()> {
    cluster.kubectl(&format!("create deployment stock -n {STRICT} --image={IMAGE}"))?;
    wait_for_output(cluster, "get deployment stock --output=json", "set spec.runtimeClassName to nova")?;

    for (field, value, message) in [
        ("securityContext", json!({}), "in spec.containers[app], set securityContext.runAsNonRoot"),
        ("env", json!([{"name": "DB_PASSWORD", "value": "hunter2"}]), "env[DB_PASSWORD].value holds a secret"),
    ] {
        let mut weaker = pod("weaker", "nova", image);
        weaker["spec"]["containers"][0][field] = value;
        refused(cluster.kubectl_input("create --filename=-", &weaker.to_string()), message)?;
    }

    cluster.apply(pod("kata", "nova", image))?;
    wait_for_output(cluster, "events --for=pod/kata", "didn't match Pod's node affinity/selector")
}

fn pod(name: &str, class: &str, image: &str) -> Value {
    let container = json!({
        "name": "app", "image": image, "command": ["sh", "-c", "mkdir /denied; exec httpd -f -p 8080"],
        // The supervisors do not run a probe with such a long timeout.
        "startupProbe": {"tcpSocket": {"port": 8080}, "timeoutSeconds": 61, "periodSeconds": 2, "failureThreshold": 60},
        "securityContext": {
            "runAsNonRoot": true, "runAsUser": 1000, "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true, "capabilities": {"drop": ["ALL"]},
        },
    });
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": STRICT},
        "spec": {"runtimeClassName": class, "terminationGracePeriodSeconds": 1, "containers": [container]},
    })
}

fn wait_for_output(cluster: &Cluster, command: &str, text: &str) -> anyhow::Result<()> {
    wait_until(&format!("`kubectl {command}` prints {text:?}"), || {
        let output = cluster.kubectl(&format!("{command} --namespace={STRICT}"))?;
        ensure!(output.contains(text), "{output}");
        Ok(())
    })
}
