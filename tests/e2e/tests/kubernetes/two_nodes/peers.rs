//! `nova suggest` for a StatefulSet with two Services and for a finished Job, and the removal of a member.

use anyhow::ensure;
use nova_e2e::kubernetes::{Cluster, NODES, wait_until};

use super::chart::refused;
use super::{query, run_script, wait_rollout};

const NAMESPACE: &str = "peers";
const CALL_PEER: &str = "wget -q -O - http://db-1.db-headless:2380/group";

pub(super) fn suggest_and_replace(cluster: &Cluster) -> anyhow::Result<()> {
    let checks = [deploy, suggested_policy_works, removed_member_fails_cleanly];
    let result = checks.into_iter().try_for_each(|check| check(cluster));
    cluster.kubectl(&format!("delete namespace {NAMESPACE} archive"))?;
    result
}

fn deploy(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.apply(include_str!("apps/peers.yaml"))?;
    wait_rollout(cluster, NAMESPACE, "statefulset/db")?;
    wait_until("the members listen", || cluster.exec(NAMESPACE, "db-0", CALL_PEER))?;
    wait_until("the store listens", || cluster.exec("archive", "store", "wget -q -O - http://127.0.0.1:8080/group"))
        .map(drop)
}

fn suggested_policy_works(cluster: &Cluster) -> anyhow::Result<()> {
    run_job(cluster, "before")?;

    // As after an hour, only the node's log has the Job's call.
    wait_until("the node has no Job", || {
        let workloads = query(cluster, "nodeconfigs", ".items[*].spec.pods.*.endpoint.workload_id")?;
        ensure!(!workloads.contains(&"backup".to_owned()));
        Ok(())
    })?;
    cluster.kubectl(&format!("delete events --all -n {NAMESPACE}"))?;

    let policy = run_script(cluster, &format!("nova suggest -n {NAMESPACE}"))?;
    ensure!(policy.contains(" 0 not covered") && !policy.contains("has not run"), "{policy}");
    cluster.apply(&policy)?;
    cluster.kubectl(&format!("wait -n {NAMESPACE} policies.nova.io/suggested --for=condition=Ready --timeout=2m"))?;

    cluster.kubectl(&format!("label namespace {NAMESPACE} nova.io/mode-"))?;
    for pod in ["db-0", "db-1"] {
        let call = "wget -q -O - http://store.archive/group";
        wait_until("the Policy is enforced", || refused(cluster.exec(NAMESPACE, pod, call), "refused"))?;
    }

    cluster.exec(NAMESPACE, "db-0", CALL_PEER)?;
    run_job(cluster, "after")
}

fn run_job(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    cluster.kubectl(&format!("create job -n {NAMESPACE} {name} --from=cronjob/backup"))?;
    cluster.kubectl(&format!("wait -n {NAMESPACE} job/{name} --for=condition=Complete --timeout=3m")).map(drop)
}

fn removed_member_fails_cleanly(cluster: &Cluster) -> anyhow::Result<()> {
    let address = query(cluster, &format!("pod db-1 -n {NAMESPACE}"), ".status.podIP")?.concat();
    std::fs::write(cluster.path("/run/peers.py"), include_str!("apps/peers.py"))?;

    let script = format!(
        "kubectl exec -i -n {NAMESPACE} db-0 -- python3 - db-1.db-headless {address} <peers.py | {{
             read calling
             kubectl scale -n {NAMESPACE} statefulset/db --replicas=1
             cat
         }}"
    );
    run_script(cluster, &format!("set -o pipefail; {script}"))?;

    let filter = format!("cat /var/lib/nova/[ab]/audit.jsonl | grep '\"dest_dialed\":\"{address}:2380\"' || :");
    let records = wait_until("the failed calls are logged", || {
        let records = NODES.iter().map(|node| cluster.on(node, &filter)).collect::<anyhow::Result<String>>()?;
        ensure!(records.contains("no_ready_replica"), "{records}");
        Ok(records)
    })?;

    for line in records.lines() {
        // `dest_skipped` has reasons too. It shows a timeout if the pod's network was removed under a dial.
        let record: serde_json::Value = serde_json::from_str(line)?;
        ensure!(record["reason"] != "upstream_timeout" && record["reason"] != "no_grant", "{line}");
    }
    Ok(())
}
