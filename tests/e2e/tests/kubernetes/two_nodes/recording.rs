//! Follows the guide to syscall profiles, from a recording to an approved change.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, NODE_NAME, wait_until};
use serde_json::json;

use super::chart::refused;
use super::{release, run_script, shell_blocks, wait_rollout};

const GUIDE: &str = include_str!("../../../../../docs/kubernetes/profiles.md");
/// The image in the guide's commands.
const EXAMPLE_IMAGE: &str = "example.com/web@sha256:4b5e57f6eb2f42b9039b3d1e13929295f231749c510cbe341cd68036d9af97e2";
/// Creates a directory, which the recording never does, once the file /etc/app/more exists.
const APP: &str = "while :; do cat /etc/group >/dev/null && echo works; [ -e /etc/app/more ] && mkdir -p /tmp/x/y \
                   && echo created; sleep 1; done";
const ADD_APPROVERS: &str = "nova-policy keygen --key-id owner --output owner.pem --public owners.json
    nova-policy keygen --key-id security --output security.pem --public security.json
    echo \"{approvers: $(cat owners.json), securityApprovers: $(cat security.json)}\" >approvers.yaml";

pub(super) fn follow_guide(cluster: &Cluster) -> anyhow::Result<()> {
    run_script(cluster, &format!("rm -f owner.pem security.pem owners.json security.json\n{ADD_APPROVERS}"))?;
    cluster.install_chart("--reuse-values --values /run/approvers.yaml")?;
    release::wait_ready(cluster)?;

    cluster.kubectl("create namespace shop")?;
    let result = run_steps(cluster).with_context(|| cluster.kubectl("events -n shop").unwrap_or_default());

    cluster.kubectl("delete namespace shop")?;
    cluster.install_chart("--reset-then-reuse-values --set approvers.owner=null,securityApprovers.security=null")?;
    release::wait_ready(cluster)?;
    result
}

fn run_steps(cluster: &Cluster) -> anyhow::Result<()> {
    let image = cluster.on(NODE_NAME, "ctr -n k8s.io images ls -q | grep localhost/busybox@")?;
    let follow = |heading: &str| {
        let commands = shell_blocks(GUIDE, heading).concat().replace(EXAMPLE_IMAGE, image.trim());
        ensure!(!commands.is_empty(), "the guide has no commands under {heading:?}");
        run_script(cluster, &commands)
    };

    deploy(cluster, image.trim())?;
    follow("1. Record")?;
    wait_for_log(cluster, "works\nworks")?;

    follow("2. Propose and review")?;
    wait_for_status(cluster, "one from securityApprovers")?;
    approve(cluster, "owner")?;
    wait_for_status(cluster, "needs a key from securityApprovers")?;
    approve(cluster, "security")?;
    follow("3. Enforce")?;

    cluster.kubectl("create configmap app -n shop --from-literal=more=")?;

    // kubectl refuses to restart in the same second as the guide did.
    wait_until("the app restarts", || cluster.kubectl("rollout restart -n shop deployment/web"))?;
    let log = wait_for_log(cluster, "Operation not permitted")?;
    ensure!(log.contains("works") && !log.contains("created"), "{log}");

    wait_until("the denial is proposed", || {
        follow("Learn from denials")?;
        ensure!(cluster.on("control", "cat /run/web.json")?.contains("mkdir"));
        Ok(())
    })?;
    wait_for_status(cluster, "needs a key from approvers;")?;
    approve(cluster, "owner")?;
    wait_for_log(cluster, "created")?;

    // The nodes still have the recordings.
    cluster.kubectl("delete namespace shop")?;
    cluster.kubectl("create namespace shop")?;
    refused(run_script(cluster, &format!("nova profile propose -n shop --service-account web {image}")), "no recording")
}

fn deploy(cluster: &Cluster, image: &str) -> anyhow::Result<()> {
    // Running a program in /tmp is a risk, which needs the security approver.
    let command = format!("cp /bin/busybox /tmp/true && /tmp/true; {APP}");
    let mounts = json!([{"name": "app", "mountPath": "/etc/app"}]);
    let pod = json!({
        "runtimeClassName": "nova-runc", "serviceAccountName": "web", "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "web", "image": image, "command": ["sh", "-c", command], "volumeMounts": mounts}],
        "volumes": [{"name": "app", "configMap": {"name": "app", "optional": true}}],
    });

    cluster.kubectl("create serviceaccount web -n shop")?;
    cluster.apply(json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "namespace": "shop"},
        "spec": {
            "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": pod},
        },
    }))?;
    wait_rollout(cluster, "shop", "deployment/web")
}

fn approve(cluster: &Cluster, key: &str) -> anyhow::Result<()> {
    let script = format!(
        "kubectl get -f web.json -o jsonpath='{{.status}}' |
             nova-policy approve --held - --key {key}.pem --key-id {key} --kubernetes -o - |
             kubectl create -n shop -f -"
    );
    run_script(cluster, &script).map(drop)
}

fn wait_for_status(cluster: &Cluster, text: &str) -> anyhow::Result<()> {
    wait_until(&format!("the profile's status has {text:?}"), || {
        let message = cluster.kubectl("get -f /run/web.json --output=jsonpath={.status.message}")?;
        ensure!(message.contains(text), "{message}");
        Ok(())
    })
}

/// Waits until the Deployment has only its newest pod, and that has printed `text`.
fn wait_for_log(cluster: &Cluster, text: &str) -> anyhow::Result<String> {
    wait_rollout(cluster, "shop", "deployment/web")?;
    wait_until(&format!("the app has printed {text:?}"), || {
        let pods = cluster.kubectl("get pods -n shop --output=name")?;
        ensure!(pods.lines().count() == 1, "{pods}");

        let log = cluster.kubectl(&format!("logs -n shop {pods}"))?;
        ensure!(log.contains(text), "{log}");
        Ok(log)
    })
}
