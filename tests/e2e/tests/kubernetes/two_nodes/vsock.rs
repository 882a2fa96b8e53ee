//! The seccomp profile that keeps ordinary pods away from Kata VMs. No check creates an `AF_VSOCK` socket.

use anyhow::ensure;
use nova_e2e::kubernetes::{Cluster, IMAGE, NAMESPACE, NODE_NAME, wait_until};
use serde_json::json;

use super::release::wait_ready;

const GUARDED: &str = "guarded";

pub(super) fn guard_ordinary_pods(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl(&format!("create namespace {GUARDED}"))?;
    ensure!(starts_filtered(cluster, "plain", false)?, "an ordinary pod has no seccomp filter");
    ensure!(!starts_filtered(cluster, "privileged", true)?, "a privileged pod has a seccomp filter");

    set_exempt(cluster, &[GUARDED])?;
    let is_filtered = starts_filtered(cluster, "exempt", false);
    set_exempt(cluster, &[])?;
    ensure!(!is_filtered?, "an exempt pod has a seccomp filter");

    wait_until("the agent names only the pod that lacks the filter", || {
        let log = cluster.kubectl(&format!("logs -n {NAMESPACE} -l app.kubernetes.io/name=nova-node --tail=-1"))?;
        ensure!(log.contains(&format!("pod {GUARDED}/exempt started without the vsock guard")), "{log}");
        ensure!(log.matches(&format!("pod {GUARDED}/")).count() == 1, "{log}");
        Ok(())
    })?;

    cluster.kubectl(&format!("delete namespace {GUARDED}")).map(drop)
}

fn set_exempt(cluster: &Cluster, namespaces: &[&str]) -> anyhow::Result<()> {
    let value = json!(namespaces);
    cluster.install_chart(&format!("--reuse-values --set-json kata.vsockGuard.exemptNamespaces={value}"))?;
    wait_ready(cluster)
}

/// Starts an ordinary pod, and returns whether it has a seccomp filter. Its volume hides whether sysfs is writable.
fn starts_filtered(cluster: &Cluster, name: &str, is_privileged: bool) -> anyhow::Result<bool> {
    let container = json!({
        "name": "app", "image": IMAGE, "securityContext": {"privileged": is_privileged},
        "volumeMounts": [{"name": "sys", "mountPath": "/sys"}],
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": GUARDED},
        "spec": {
            "nodeName": NODE_NAME, "terminationGracePeriodSeconds": 1, "containers": [container],
            "volumes": [{"name": "sys", "emptyDir": {}}],
        },
    });
    wait_until(&format!("pod {name} is admitted"), || cluster.apply(&pod))?;

    let status = wait_until(&format!("pod {name} runs"), || cluster.exec(GUARDED, name, "cat /proc/1/status"))?;
    Ok(status.contains("Seccomp:\t2"))
}
