//! The chart value `policyEngine`.

use anyhow::ensure;
use nova_e2e::kubernetes::{Cluster, NODES, wait_until};
use serde_json::Value;

use super::agent::{FIRST_CALLS, Site};
use super::release::wait_ready;

const NAMESPACE: &str = "engine";
const DENIED_CALL: &str = "! wget -q -O - http://denied.lab.test";

/// Changes the engine under running pods, and back.
pub(super) fn switch_to_wasm(cluster: &Cluster) -> anyhow::Result<()> {
    Site::run(cluster, NAMESPACE, "shared", |site| {
        site.pod("client-0", NODES[1], "shared", &format!("{FIRST_CALLS}; sleep 1000"))?;
        site.expect_first_calls("client-0")?;

        select(cluster, "wasm")?;
        let decided = wait_until("opa-wasm decides on both nodes", || check_decisions(cluster));
        select(cluster, "rego")?;
        decided
    })
}

fn select(cluster: &Cluster, engine: &str) -> anyhow::Result<()> {
    cluster.install_chart(&format!("--reuse-values --force-conflicts --set policyEngine={engine}"))?;
    wait_ready(cluster)
}

fn check_decisions(cluster: &Cluster) -> anyhow::Result<()> {
    let responses = cluster.exec(NAMESPACE, "client-0", FIRST_CALLS)?;
    ensure!(responses == "hello\n".repeat(4), "{responses}");
    cluster.exec(NAMESPACE, "client-0", DENIED_CALL)?;

    expect_record(cluster, NODES[1], "egress", "allow")?;
    expect_record(cluster, NODES[0], "ingress", "allow")?;
    expect_record(cluster, NODES[1], "egress", "deny")
}

/// Fails unless an audit log of the node has such a decision of opa-wasm.
fn expect_record(cluster: &Cluster, node: &str, direction: &str, verdict: &str) -> anyhow::Result<()> {
    let lines = cluster.on(node, r#"grep -rh --include=audit.jsonl '"engine":"opa-wasm"' /var/lib/nova"#)?;
    let records: Vec<Value> = lines.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;

    let is_logged = records.iter().any(|record| record["direction"] == direction && record["verdict"] == verdict);
    ensure!(is_logged, "{node} has no {direction} record with the verdict {verdict}: {lines}");
    Ok(())
}
