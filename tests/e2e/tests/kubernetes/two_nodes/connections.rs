//! The annotation `nova.io/max-connections`.

use anyhow::ensure;
use nova_e2e::kubernetes::{Cluster, NODES, wait_until};
use serde_json::json;

use super::agent::Site;

const NAMESPACE: &str = "connections";
const SCRIPT: &str = include_str!("../../../../clients/python/connections.py");
const LIMIT: &str = "6000";
/// More than the default limit.
const CONNECTIONS: usize = 4500;

pub(super) fn raise_limit(cluster: &Cluster) -> anyhow::Result<()> {
    Site::run(cluster, NAMESPACE, "shared", |site| {
        for (name, limit) in [("low", "15"), ("high", "16385"), ("text", "10k")] {
            let error = create_pod(site, name, NODES[0], limit).err();
            ensure!(format!("{error:?}").contains("from 16 to 16384"), "{limit}: {error:?}");
        }

        deploy(site)?;
        wait_until("the first call succeeds", || hold(cluster, 1))?;
        hold(cluster, CONNECTIONS)
    })
}

fn deploy(site: &Site<'_>) -> anyhow::Result<()> {
    let service = json!({"selector": {"app": "callee"}, "ports": [{"name": "echo", "port": 7000}]});
    site.apply("v1", "Service", json!({"name": "callee"}), service)?;
    let rule = json!({"from": {"workload": "caller"}, "to": {"service": "callee", "port": 7000}});
    site.apply("nova.io/v1alpha1", "Policy", json!({"name": "callee"}), json!({"rules": [rule]}))?;

    create_pod(site, "callee", NODES[0], LIMIT)?;
    create_pod(site, "caller", NODES[1], LIMIT)?;
    site.cluster.kubectl(&format!("wait pods -n {NAMESPACE} --all --for=condition=Ready --timeout=5m")).map(drop)
}

fn create_pod(site: &Site<'_>, name: &str, node: &str, limit: &str) -> anyhow::Result<()> {
    site.cluster.kubectl(&format!("create serviceaccount {name} -n {NAMESPACE}"))?;

    let metadata = json!({"name": name, "labels": {"app": name}, "annotations": {"nova.io/max-connections": limit}});
    let spec = json!({
        "runtimeClassName": "nova-runc", "serviceAccountName": name, "nodeName": node,
        "terminationGracePeriodSeconds": 0,
        "containers": [{
            "name": "main", "image": "localhost/python:1", "command": ["python3", "-c", SCRIPT, "serve"],
            "env": [{"name": "SCRIPT", "value": SCRIPT}],
        }],
    });
    site.apply("v1", "Pod", metadata, spec)
}

fn hold(cluster: &Cluster, count: usize) -> anyhow::Result<()> {
    let held = cluster.exec(NAMESPACE, "caller", &format!(r#"python3 -c "$SCRIPT" hold callee {count}"#))?;
    ensure!(held.trim() == count.to_string(), "held {held} of {count} connections");
    Ok(())
}
