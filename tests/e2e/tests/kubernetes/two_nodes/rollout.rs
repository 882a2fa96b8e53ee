//! A rollout under HTTP and gRPC clients outside nova, which hold their connections and never retry.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, wait_until};
use serde_json::Value;

use super::{query, wait_rollout, with_class};

const NAMESPACE: &str = "rollout";
/// The client's containers.
const PROTOCOLS: [&str; 2] = ["http", "grpc"];

pub(super) fn move_outside_clients(cluster: &Cluster) -> anyhow::Result<()> {
    let result = restart_under_load(cluster);
    cluster.kubectl(&format!("delete namespace {NAMESPACE}"))?;
    result
}

fn restart_under_load(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.apply(with_class(cluster, include_str!("apps/rollout.yaml")))?;
    cluster.kubectl_wait(&format!("wait -n {NAMESPACE} pod/client --for=condition=Ready"))?;
    expect_only_successes(cluster)?;

    cluster.kubectl(&format!("rollout restart -n {NAMESPACE} deployment/web"))?;
    wait_rollout(cluster, NAMESPACE, "deployment/web")?;
    expect_only_successes(cluster)
}

/// Waits until only one server remains and both clients have reached it. Fails if any call has ever failed.
fn expect_only_successes(cluster: &Cluster) -> anyhow::Result<()> {
    let server = wait_until("one server remains", || {
        let mut pods = query(cluster, &format!("pods -n {NAMESPACE} -l app=web"), ".items[*].metadata.name")?;
        ensure!(pods.len() == 1, "{pods:?}");
        pods.pop().context("no pod")
    })?;

    for protocol in PROTOCOLS {
        let calls = wait_until(&format!("the {protocol} client has reached {server}"), || {
            let log = cluster.kubectl(&format!("logs -n {NAMESPACE} client --container={protocol}"))?;
            let calls = log.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
            ensure!(calls.last().is_some_and(|call| call["replica"] == server), "{:?}", calls.last());
            Ok(calls)
        })?;

        let failed: Vec<_> = calls.iter().filter(|call| call["error"].is_string()).collect();
        ensure!(failed.is_empty(), "{} of {} {protocol} calls failed, first {}", failed.len(), calls.len(), failed[0]);
    }

    Ok(())
}
