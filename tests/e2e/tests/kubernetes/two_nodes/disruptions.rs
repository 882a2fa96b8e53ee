//! Operations and failures during which none of the shop's requests may fail.

use std::time::Duration;

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, NAMESPACE, NODES, wait_until};

use super::shop::{ClientLogs, SHOP};
use super::{query, release, wait_rollout};

const OUTAGE: Duration = Duration::from_secs(30);
const AGENTS: &str = "pods -n nova-system --selector=app.kubernetes.io/name=nova-node";
const KILL_AGENT: &str = "kill -KILL $(pgrep --full '^[^ ]*nova-kube-agent run')";

pub(super) fn roll_applications(cluster: &Cluster) -> anyhow::Result<()> {
    without_failures(cluster, || roll(cluster, &["web", "api"]))
}

/// Kills the agents and then replaces their pods. The supervisors must keep running.
pub(super) fn restart_agents(cluster: &Cluster) -> anyhow::Result<()> {
    without_failures(cluster, || {
        let before = supervisors(cluster)?;
        let containers = || query(cluster, AGENTS, "..containerStatuses[?(@.ready==true)].containerID");
        let killed = containers()?;
        NODES.iter().try_for_each(|node| cluster.on(node, KILL_AGENT).map(drop))?;

        wait_until("the agents are ready again", || {
            let ready = containers()?;
            ensure!(ready.len() == NODES.len() && ready.iter().all(|id| !killed.contains(id)), "ready: {ready:?}");
            Ok(())
        })?;

        cluster.kubectl(&format!("delete {AGENTS}"))?;
        wait_until("the agents' new pods are ready", || {
            ensure!(containers()?.len() == NODES.len(), "not all are ready");
            Ok(())
        })?;

        let after = supervisors(cluster)?;
        ensure!(after == before, "the supervisors changed from {before:?} to {after:?}");
        Ok(())
    })
}

/// Freezes the leader, so that it cannot release its lease. New pods start only if the other replica takes over.
pub(super) fn fail_over_controller(cluster: &Cluster) -> anyhow::Result<()> {
    without_failures(cluster, || {
        let holder = || query(cluster, &format!("lease nova-controller -n {NAMESPACE}"), ".spec.holderIdentity");
        let old = holder()?.concat();
        let pods = query(cluster, &format!("pods -n {NAMESPACE}"), ".items[*].metadata.name")?;
        let leader = pods.iter().find(|pod| old.starts_with(*pod)).with_context(|| format!("{old} is not a pod"))?;
        let node = query(cluster, &format!("pod {leader} -n {NAMESPACE}"), ".spec.nodeName")?.concat();
        let find = format!("grep -lzx HOSTNAME={leader} /proc/[0-9]*/environ | cut -d / -f 3");
        cluster.on(&node, &format!("kill -STOP $({find})"))?;

        wait_until("another replica holds the lease", || {
            ensure!(holder()?.first().is_some_and(|new| *new != old), "{old} still holds it");
            Ok(())
        })?;

        cluster.kubectl(&format!("delete pod {leader} -n {NAMESPACE} --grace-period=1"))?;
        roll(cluster, &["web"])?;
        release::wait_ready(cluster)
    })
}

/// Stops the API server. One agent also restarts during the outage, and pods must start again afterwards.
pub(super) fn stop_api_server(cluster: &Cluster) -> anyhow::Result<()> {
    without_failures(cluster, || {
        cluster.on("control", "systemctl stop kube-apiserver")?;
        let outage = without_failures(cluster, || {
            cluster.on(NODES[0], KILL_AGENT)?;
            std::thread::sleep(OUTAGE);
            Ok(())
        });

        cluster.on("control", "systemctl start kube-apiserver")?;
        wait_until("the API server is ready", || cluster.kubectl("get --raw /readyz"))?;
        outage?;
        roll(cluster, &["api"])?;
        release::wait_ready(cluster)
    })
}

/// Upgrades the release, which must replace every supervisor with the new program.
pub(super) fn upgrade_release(cluster: &Cluster) -> anyhow::Result<()> {
    without_failures(cluster, || {
        let before = supervisors(cluster)?;
        release::upgrade(cluster)?;

        wait_until("the supervisors have been replaced", || {
            let after = supervisors(cluster)?;
            let is_new = |(_, program): &(_, String)| before.iter().all(|(_, old)| old != program);
            ensure!(after.iter().all(is_new), "they changed from {before:?} to {after:?}");
            Ok(())
        })
    })
}

fn without_failures(cluster: &Cluster, disruption: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let before = ClientLogs::read(cluster)?;
    disruption()?;
    before.expect_only_successes(cluster)
}

/// Replaces the pods of the shop's Deployments, and waits until the old ones are gone.
fn roll(cluster: &Cluster, names: &[&str]) -> anyhow::Result<()> {
    let pods = || query(cluster, &format!("pods -n {SHOP}"), ".items[*].metadata.name");
    let old: Vec<_> = pods()?.into_iter().filter(|pod| names.iter().any(|name| pod.starts_with(name))).collect();
    cluster.kubectl(&format!("rollout restart -n {SHOP} deployment {}", names.join(" ")))?;
    names.iter().try_for_each(|name| wait_rollout(cluster, SHOP, &format!("deployment/{name}")))?;

    wait_until("the old pods are gone", || {
        ensure!(pods()?.iter().all(|pod| !old.contains(pod)), "some of {old:?} remain");
        Ok(())
    })
}

/// Returns the PID and program of the two supervisors on each node.
fn supervisors(cluster: &Cluster) -> anyhow::Result<Vec<(String, String)>> {
    let script =
        "for pid in $(pgrep --full '^[^ ]*nova-supervisor run'); do echo $pid $(readlink /proc/$pid/exe); done";
    let mut found = Vec::new();
    for node in NODES {
        let output = cluster.on(node, script)?;
        ensure!(output.lines().count() == 2, "{node} does not have two supervisors: {output}");
        found.extend(output.lines().filter_map(|line| line.split_once(' ')).map(|(pid, exe)| (pid.into(), exe.into())));
    }

    Ok(found)
}
