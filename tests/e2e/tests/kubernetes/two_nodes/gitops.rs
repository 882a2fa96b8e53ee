//! Installs, upgrades and uninstalls nova with `helm template` and kubectl, as the guide says.
//!
//! It needs a cluster without the release, but with the images that the step `install` has imported.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{CHART, Cluster, IMAGE, NAMESPACE};
use serde_json::{Value, json};

use super::{release, run_script, shell_blocks};

const GUIDE: &str = include_str!("../../../../../docs/kubernetes/install.md");
const VALUES: &str = "{image: {tag: test}, runc: {enabled: true}}";

pub(super) fn follow_guide(cluster: &Cluster) -> anyhow::Result<()> {
    let follow = |heading: &str, values: &str| {
        std::fs::write(cluster.path("/run/values.yaml"), values)?;
        let commands = shell_blocks(GUIDE, heading).concat().replace("deploy/helm/nova", CHART);
        ensure!(!commands.is_empty(), "the guide has no commands under {heading:?}");
        run_script(cluster, &commands)
    };

    cluster.kubectl(&format!("delete namespace {NAMESPACE}"))?;
    follow("Install with kubectl or GitOps", VALUES)?;
    release::wait_ready(cluster)?;
    let before = secrets(cluster)?;

    let upgraded = VALUES.replacen('{', "{identity: {lifetime: 12h}, ", 1);
    follow("Install with kubectl or GitOps", &upgraded)?;
    runs_pod(cluster).context("during the upgrade")?;
    release::wait_ready(cluster)?;
    ensure!(secrets(cluster)? == before, "the upgrade replaced a Secret");

    follow("Uninstall without a Helm release", &upgraded)?;
    release::expect_clean_cluster(cluster)
}

/// Returns the UIDs of the Secrets that the controller has created.
fn secrets(cluster: &Cluster) -> anyhow::Result<Vec<Value>> {
    let uid = |name| anyhow::Ok(cluster.get(&format!("secret {name} -n {NAMESPACE}"))?["metadata"]["uid"].take());
    ["nova-keys", "nova-webhook"].into_iter().map(uid).collect()
}

/// Creates a nova pod without retrying.
fn runs_pod(cluster: &Cluster) -> anyhow::Result<()> {
    let containers = json!([{"name": "app", "image": IMAGE}]);
    let spec = json!({"runtimeClassName": "nova-runc", "terminationGracePeriodSeconds": 1, "containers": containers});
    cluster.apply(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app"}, "spec": spec}))?;

    cluster.kubectl("wait pod/app --for=condition=Ready --timeout=3m")?;
    cluster.kubectl("delete pod app").map(drop)
}
