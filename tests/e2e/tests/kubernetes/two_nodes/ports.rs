//! The ports that a rule reaches, and the TLS on the way there.

use anyhow::ensure;
use nova_bundle::{KeyPair, VerifyKeys};
use nova_e2e::kubernetes::{Cluster, wait_until};
use serde_json::json;

use super::{query, release};

const CREATE_FILES: &str = "cd /run/ports
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=vault -keyout key.pem -out cert.pem
    kubectl create secret generic files -n ports --from-file=.";
const FAILED: &str = "failed";

pub(super) fn run(cluster: &Cluster) -> anyhow::Result<()> {
    let checks = [deploy, passes_app_tls, keeps_mtls, keeps_loopback_private, require_approvals, keeps_port_numbers];
    let result = checks.into_iter().try_for_each(|check| check(cluster));

    cluster.install_chart("--reset-then-reuse-values --set approvers.ports=null")?;
    cluster.kubectl("delete namespace ports --ignore-not-found")?;
    release::wait_ready(cluster)?;
    result?;

    let arguments = query(cluster, "deployment nova-controller -n nova-system", "..args")?;
    ensure!(!arguments.concat().contains("--approvers"), "approvals are still required");
    Ok(())
}

fn deploy(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl("create namespace ports")?;
    std::fs::create_dir_all(cluster.path("/run/ports"))?;
    std::fs::write(cluster.path("/run/ports/ports.py"), include_str!("apps/ports.py"))?;
    cluster.on("control", CREATE_FILES)?;

    cluster.apply(include_str!("apps/ports.yaml"))?;
    cluster.kubectl("wait pods -n ports --all --for=condition=Ready --timeout=5m").map(drop)
}

fn passes_app_tls(cluster: &Cluster) -> anyhow::Result<()> {
    wait_for_response(cluster, "https://vault", "8443")
}

/// A `cidr` and an `external` rule also cover these destinations. The port answers only over mTLS.
fn keeps_mtls(cluster: &Cluster) -> anyhow::Result<()> {
    let pod_ip = query(cluster, "pod vault -n ports", ".status.podIP")?.concat();
    wait_for_response(cluster, &format!("http://{pod_ip}:8080"), "8080")?;
    wait_for_response(cluster, "http://vault.ports.svc.cluster.local:8080", "8080")
}

fn keeps_loopback_private(cluster: &Cluster) -> anyhow::Result<()> {
    wait_for_response(cluster, "http://vault:7000", "7000")?;
    ensure!(cluster.exec("ports", "vault", "wget -q -O - http://127.0.0.1:7001")?.trim() == "7001");
    ensure!(call(cluster, "http://vault:7001")? == FAILED, "a Service reached a loopback listener");
    Ok(())
}

fn require_approvals(cluster: &Cluster) -> anyhow::Result<()> {
    let pair = KeyPair::es256()?;
    let mut approvers = VerifyKeys::default();
    approvers.insert("ports", pair.algorithm, pair.public_pem);

    std::fs::write(cluster.path("/run/ports.json"), format!(r#"{{"approvers": {}}}"#, approvers.to_json()))?;
    cluster.install_chart("--reuse-values --values /run/ports.json")?;
    release::wait_ready(cluster)?;

    // Once this rule is held, the new leader has reviewed the namespace.
    let rule = json!({"from": {"workload": "client"}, "to": {"workload": "vault", "port": 9000}});
    let metadata = json!({"namespace": "ports", "name": "admin"});
    let policy =
        json!({"apiVersion": "nova.io/v1alpha1", "kind": "Policy", "metadata": metadata, "spec": {"rules": [rule]}});
    wait_until("the Policy is admitted", || cluster.apply(&policy))?;
    wait_for_state(cluster, "admin", "Held")?;
    wait_for_state(cluster, "vault", "Active")
}

fn keeps_port_numbers(cluster: &Cluster) -> anyhow::Result<()> {
    let ports = json!([
        {"name": "port-7000", "port": 1, "targetPort": 9000},
        {"name": "data", "port": 2, "targetPort": 9000},
        {"name": "approved", "port": 3, "targetPort": 8080},
    ]);
    let metadata = json!({"namespace": "ports", "name": "second"});
    let spec = json!({"selector": {"app": "vault"}, "ports": ports});
    cluster.apply(json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}))?;

    wait_for_state(cluster, "vault", "Held")?;
    wait_for_response(cluster, "http://second:3", "8080")?;
    for url in ["http://second:1", "http://second:2"] {
        ensure!(call(cluster, url)? == FAILED, "{url} reached a port that was not approved");
    }
    Ok(())
}

fn wait_for_state(cluster: &Cluster, policy: &str, state: &str) -> anyhow::Result<()> {
    wait_until(&format!("Policy {policy} is {state}"), || {
        let status = &cluster.get(&format!("policies.nova.io {policy} -n ports"))?["status"];
        ensure!(status["state"] == state, "{status}");
        Ok(())
    })
}

fn wait_for_response(cluster: &Cluster, url: &str, expected: &str) -> anyhow::Result<()> {
    wait_until(&format!("{url} responds with {expected}"), || {
        let response = call(cluster, url)?;
        ensure!(response == expected, "{response}");
        Ok(())
    })
}

/// Returns the body of the response, or [`FAILED`].
fn call(cluster: &Cluster, url: &str) -> anyhow::Result<String> {
    let script = format!("curl --silent --max-time 60 --cacert /files/cert.pem {url} || echo {FAILED}");
    Ok(cluster.exec("ports", "client", &script)?.trim().to_owned())
}
