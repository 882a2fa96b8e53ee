//! Network probes, which the supervisors run for the kubelet.

use anyhow::ensure;
use nova_e2e::kubernetes::{Cluster, NODES, wait_until};
use serde_json::json;

use super::agent::Site;
use super::query;

const NAMESPACE: &str = "probes";
const APP: &str = "echo secret | tee /tmp/ready /tmp/live /tmp/private; exec httpd -f -p 8080 -h /tmp";
const LIVENESS: &str = "/http/8080/live";

pub(super) fn run(cluster: &Cluster) -> anyhow::Result<()> {
    Site::run(cluster, NAMESPACE, "shared", |site| {
        create_pod(site)?;
        wait_for_status(cluster, "ready", "true")?;

        let path = field(cluster, ".spec.containers[0].livenessProbe.httpGet.path")?;
        ensure!(path == LIVENESS, "the probe has the path {path:?}");

        let ip = field(cluster, ".status.podIP")?;
        refuse_other_requests(cluster, &ip)?;
        survive_supervisor_restart(cluster, &ip)?;

        cluster.exec(NAMESPACE, "probed", "rm /tmp/ready")?;
        wait_for_status(cluster, "ready", "false")?;
        wait_for_status(cluster, "restartCount", "0")?;

        cluster.exec(NAMESPACE, "probed", "rm /tmp/live")?;
        wait_for_status(cluster, "restartCount", "1")
    })
}

fn create_pod(site: &Site<'_>) -> anyhow::Result<()> {
    let http = |path| json!({"httpGet": {"port": 8080, "path": path}, "periodSeconds": 1, "timeoutSeconds": 10});
    let spec = json!({
        "runtimeClassName": "nova-runc", "serviceAccountName": "server", "nodeName": NODES[0],
        "terminationGracePeriodSeconds": 1,
        "containers": [{
            "name": "main", "image": "localhost/busybox:1", "command": ["sh", "-c", APP],
            "startupProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1, "failureThreshold": 120},
            "readinessProbe": http("/ready"),
            "livenessProbe": http("/live"),
        }],
    });
    site.apply("v1", "Pod", json!({"name": "probed"}), spec)
}

fn refuse_other_requests(cluster: &Cluster, ip: &str) -> anyhow::Result<()> {
    let body = cluster.on(NODES[0], &curl(ip, LIVENESS))?;
    ensure!(body.is_empty(), "the node read {body:?}");

    ensure!(cluster.on(NODES[0], &curl(ip, "/http/8080/private")).is_err(), "the node chose a path");
    ensure!(cluster.on(NODES[1], &curl(ip, LIVENESS)).is_err(), "another node ran the probe");

    let call = cluster.exec(NAMESPACE, "server", &format!("wget -q -O - http://{ip}:15019{LIVENESS}"));
    ensure!(call.is_err(), "another pod ran the probe");
    Ok(())
}

/// Stops one supervisor, and probes without retries until its successor runs.
fn survive_supervisor_restart(cluster: &Cluster, ip: &str) -> anyhow::Result<()> {
    let find = "pgrep --full '^[^ ]*nova-supervisor run --config .*/supervisor-a[.]toml$'";
    let probe = curl(ip, LIVENESS);
    let script = format!(
        "old=$({find}) && kill $old || exit 1
         for attempt in $(seq 1200); do
             {probe} || exit 1
             if new=$({find}) && [ \"$new\" != \"$old\" ]; then exit 0; fi
             sleep 0.1
         done
         exit 1"
    );
    cluster.on(NODES[0], &script).map(drop)
}

fn curl(ip: &str, path: &str) -> String {
    format!("curl --silent --show-error --fail --noproxy '*' --max-time 20 http://{ip}:15019{path}")
}

fn wait_for_status(cluster: &Cluster, key: &str, expected: &str) -> anyhow::Result<()> {
    wait_until("the container has the expected status", || {
        let value = field(cluster, &format!(".status.containerStatuses[0].{key}"))?;
        ensure!(value == expected, "{key} is {value:?} instead of {expected}");
        Ok(())
    })
}

fn field(cluster: &Cluster, path: &str) -> anyhow::Result<String> {
    Ok(query(cluster, &format!("pod probed -n {NAMESPACE}"), path)?.concat())
}
