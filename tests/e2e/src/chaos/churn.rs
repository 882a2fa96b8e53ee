//! Pod churn: runs one short-lived workload after another.
//!
//! Each has a new ID, pod UID, SVID and rules, so anything that the node keeps for a removed workload accumulates.

use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::Value;

use super::clients::ClientSpec;
use super::context::{ChaosContext, Mode};
use super::faults::wait_until_serving;
use super::history::FaultKind;
use super::resources::admin_query;
use super::traffic;
use crate::lab::files::Workload;
use crate::lab::node::LabNode;
use crate::lab::wait_for;

/// The last byte of the first address that the lab's own workloads leave free.
const FIRST_HOST: usize = 42;
/// Number of addresses, which are used in turn.
const ADDRESS_COUNT: usize = 20;
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than the drain timeout.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(90);

/// Runs workloads until the deadline, and makes calls to and from them.
pub(super) fn run_jobs(context: &ChaosContext<'_>) -> anyhow::Result<()> {
    let mut number = 0;

    while Instant::now() < context.deadline {
        let job = new_job(number);
        let description = format!("start {}", job.pod);
        context.history.record(FaultKind::NewPod, description, || start(context, job))?;

        let mut rounds = Vec::new();
        for client in ClientSpec::for_job(job) {
            rounds.push(traffic::run_round(context, client, number)?);
        }

        context.collect_app_requests(job)?;
        context.journal().rounds.extend(rounds);

        // The supervisors still have pooled connections to and from it.
        let description = format!("remove {}", job.pod);
        context.history.record(FaultKind::Other, description, || remove(context, job))?;
        number += 1;
    }

    Ok(())
}

fn new_job(number: usize) -> Workload {
    Workload {
        id: format!("job-{number}").leak(),
        tenant: "t",
        pod: format!("pod-job-{number}").leak(),
        ip: format!("10.64.3.{}", FIRST_HOST + number % ADDRESS_COUNT).leak(),
    }
}

fn start(context: &ChaosContext<'_>, job: Workload) -> anyhow::Result<()> {
    context.svids()?.add(job);
    context.publisher.set_job(Some(job))?;
    let serial = context.publisher.serial();
    wait_until_serving(context.node, job)?;

    // The start of a pod explains no failure, so both supervisors must be ready for it.
    if context.mode == Mode::Soak {
        for slot in [0, 1] {
            wait_for("the supervisor serves the pod", START_TIMEOUT, || {
                ensure_served(context.node, slot, job, serial)
            })?;
        }
    }
    Ok(())
}

/// Checks that the supervisor in `slot` has the bundle `serial` or a later one, and serves `job`.
fn ensure_served(node: &LabNode, slot: usize, job: Workload, serial: u64) -> anyhow::Result<()> {
    let policy = admin_query(node, slot, "policy")?;
    ensure!(policy["serial"].as_u64() >= Some(serial), "the active policy is {policy}");

    let endpoints = admin_query(node, slot, "endpoints")?;
    let endpoint = endpoints.as_array().into_iter().flatten().find(|endpoint| endpoint["pod_uid"] == job.pod);
    ensure!(endpoint.is_some_and(|endpoint| endpoint["stage"] == "serving"), "the endpoint is {endpoint:?}");
    Ok(())
}

fn remove(context: &ChaosContext<'_>, job: Workload) -> anyhow::Result<()> {
    context.publisher.set_job(None)?;
    wait_for("the pod is gone", REMOVAL_TIMEOUT, || ensure_gone(context.node, job))?;
    context.svids()?.remove(job)
}

fn ensure_gone(node: &LabNode, job: Workload) -> anyhow::Result<()> {
    let status: Value = serde_json::from_str(&node.agent_cli(&["status", "--json"])?)?;
    let mut pods = status["pods"].as_array().into_iter().flatten();

    let pod = pods.find(|pod| pod["pod_uid"] == job.pod);
    ensure!(pod.is_none(), "the node agent has {pod:?}");
    Ok(())
}
