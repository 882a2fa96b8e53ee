//! Pod churn: runs one short-lived workload after another.
//!
//! Each has a new ID, pod UID, SVID and rules, so anything that the node keeps for a removed workload accumulates.

use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::Value;

use super::clients::{self, ClientSpec, Round};
use super::context::ChaosContext;
use super::faults::wait_until_serving;
use super::history::FaultKind;
use crate::lab::files::Workload;
use crate::lab::node::LabNode;
use crate::lab::wait_for;

/// The last byte of the first address that the lab's own workloads leave free.
const FIRST_HOST: usize = 42;
/// Number of addresses, which are used in turn.
const ADDRESS_COUNT: usize = 20;
/// Longer than the drain timeout.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(90);

/// Runs workloads until the deadline, and returns the calls to and from them.
pub(super) fn run_jobs(context: &ChaosContext<'_>) -> anyhow::Result<Vec<Round>> {
    let mut rounds = Vec::new();
    let mut number = 0;

    while Instant::now() < context.deadline {
        let job = new_job(number);
        let description = format!("start {}", job.pod);
        context.history.record(FaultKind::NewPod, description, || start(context, job))?;

        for client in ClientSpec::for_job(job) {
            rounds.push(clients::run_round(context, client, number)?);
        }
        context.collect_app_requests(job)?;

        // The supervisors still have pooled connections to and from it.
        let description = format!("remove {}", job.pod);
        context.history.record(FaultKind::Other, description, || remove(context, job))?;
        number += 1;
    }

    Ok(rounds)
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
    wait_until_serving(context.node, job)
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
