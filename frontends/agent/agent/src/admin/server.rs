//! Admin socket server.

use std::sync::Arc;
use std::time::Duration;

use nova_daemon::admin::{encode_response, parse_request, to_json};
use nova_daemon::net::unix::{UnixListener, UnixStream};
use nova_proto::admin::{AdminError, ErrorCode, Problem, ProblemCode, Readiness, ReadinessCheck};
use nova_proto::phase::PhaseReason;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{AdminRequest, NodeStatus, PodSummary, SlotAck, SlotStatus};
use crate::agent::Agent;
use crate::guest::AccelSelector;
use crate::pods::{FailureReason, Phase, PodStatus, UnknownPodError};

/// Maximum request length in bytes.
const MAX_REQUEST_LEN: usize = 4096;
/// Maximum time to wait for a drain or restart before responding with an error.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(600);
/// Poll interval for `wait` and `stop` requests.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const SEE_STATUS: &str = "see `nova-agent status`";

/// Accepts admin clients until the future is dropped.
pub async fn serve(listener: UnixListener, agent: Arc<Agent>) {
    loop {
        if let Ok(stream) = listener.accept().await {
            let agent = Arc::clone(&agent);
            tokio::spawn(async move { handle_connection(stream, &agent).await });
        } else {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn handle_connection(stream: UnixStream, agent: &Agent) {
    let (read, mut write) = tokio::io::split(stream);
    let mut read = BufReader::new(tokio::io::AsyncReadExt::take(read, MAX_REQUEST_LEN as u64));
    let mut line = String::new();
    while read.read_line(&mut line).await.is_ok_and(|count| count > 0) {
        let response = match parse_request(line.as_bytes()) {
            Ok(request) => handle_request(request, agent).await,
            Err(error) => Err(error),
        };

        if write.write_all(&encode_response(response)).await.is_err() {
            return;
        }

        line.clear();
        read.get_mut().set_limit(MAX_REQUEST_LEN as u64);
    }
}

async fn handle_request(request: AdminRequest, agent: &Agent) -> Result<Value, AdminError> {
    match request {
        AdminRequest::Status => to_json(&node_status(agent)),
        AdminRequest::Ready => to_json(&readiness(agent)),
        AdminRequest::CheckKvm => {
            let Some(accel) = agent.node().guests.accel() else {
                let remedy = "start it with --guests microvm";
                return Err(AdminError::new(ErrorCode::BadInput, "agent does not run microVMs", remedy));
            };
            to_json(&accel.check_kvm().await.err())
        }
        AdminRequest::Drain { pod_uid } => {
            let status_rx = agent.pods().drain(&pod_uid)?;
            to_json(&wait_for_pod(status_rx, |pod| pod.phase == Phase::Stopped).await?)
        }
        AdminRequest::Restart { pod_uid } => {
            let status_rx = agent.pods().restart(&pod_uid, false)?;
            to_json(&wait_for_start(status_rx).await?)
        }
        AdminRequest::Sandbox { pod_uid, sandbox } => {
            if !agent.node().guests.uses_sandboxes() {
                let remedy = "start it with --guests kata";
                return Err(AdminError::new(ErrorCode::BadInput, "agent does not use Kata sandboxes", remedy));
            }
            let status_rx = agent.pods().enter_sandbox(&pod_uid, sandbox)?;
            to_json(&wait_for_start(status_rx).await?)
        }
        AdminRequest::Wait { phase, pod_uid, timeout_ms } => {
            wait_for_phase(agent, phase, pod_uid.as_deref(), timeout_ms).await?;
            Ok(Value::Null)
        }
        AdminRequest::Stop => {
            agent.shut_down_gracefully();
            while !agent.pods().is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(Value::Null)
        }
    }
}

fn readiness(agent: &Agent) -> Readiness {
    let mut checks = Vec::new();
    for missing in agent.missing_capabilities().borrow().iter() {
        let (name, code) = match missing.failure {
            FailureReason::SupervisorUnavailable => ("supervisors", ProblemCode::SupervisorUnavailable),
            _ => ("guests", ProblemCode::Other),
        };
        checks.push(ReadinessCheck::new(name, Some(Problem::new(code, &missing.message))));
    }

    let warnings = agent.diagnostics().into_iter().map(|error| Problem::new(ProblemCode::EndpointsInvalid, error));
    Readiness::new(checks, warnings.collect())
}

fn has_started(phase: Phase) -> bool {
    matches!(phase, Phase::Pending | Phase::Ready | Phase::Running | Phase::Exited | Phase::Restarting | Phase::Failed)
}

/// Waits until the next generation of a pod has started.
async fn wait_for_start(status_rx: watch::Receiver<PodStatus>) -> Result<PodStatus, AdminError> {
    let old_generation = status_rx.borrow().generation;
    wait_for_pod(status_rx, |pod| pod.generation > old_generation && has_started(pod.phase)).await
}

async fn wait_for_pod(
    mut status_rx: watch::Receiver<PodStatus>,
    is_done: impl Fn(&PodStatus) -> bool,
) -> Result<PodStatus, AdminError> {
    match tokio::time::timeout(OPERATION_TIMEOUT, status_rx.wait_for(is_done)).await {
        Ok(Ok(pod)) if pod.phase == Phase::Failed => Err(AdminError::new(ErrorCode::Failed, &pod.reason, SEE_STATUS)),
        Ok(Ok(pod)) => Ok(pod.clone()),
        Ok(Err(_)) => Err(AdminError::new(ErrorCode::NotFound, "pod was removed while waiting", SEE_STATUS)),
        Err(_) => Err(AdminError::new(ErrorCode::Timeout, "operation is still in progress", SEE_STATUS)),
    }
}

async fn wait_for_phase(agent: &Agent, phase: Phase, pod_uid: Option<&str>, timeout_ms: u64) -> Result<(), AdminError> {
    let deadline = Instant::now() + Duration::from_millis(timeout_ms);
    loop {
        if all_in_phase(&agent.pods().status(), phase, pod_uid) {
            return Ok(());
        }

        if Instant::now() >= deadline {
            return Err(timeout_error(&agent.pods().status(), pod_uid));
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn all_in_phase(pods: &[PodStatus], phase: Phase, pod_uid: Option<&str>) -> bool {
    let mut selected = pods.iter().filter(|pod| pod_uid.is_none_or(|uid| pod.pod_uid == uid)).peekable();
    selected.peek().is_some() && selected.all(|pod| pod.phase == phase)
}

fn timeout_error(pods: &[PodStatus], pod_uid: Option<&str>) -> AdminError {
    if let Some(uid) = pod_uid
        && pods.iter().all(|pod| pod.pod_uid != uid)
    {
        let remedy = "set --pod to a pod that `nova-agent status` lists";
        return AdminError::new(ErrorCode::NotFound, format!("timed out: no pod {uid} on this node"), remedy);
    }

    let phases: Vec<_> = pods.iter().map(|pod| format!("{} is {:?}", pod.pod_uid, pod.phase).to_lowercase()).collect();
    AdminError::new(ErrorCode::Timeout, format!("timed out: {}", phases.join(", ")), SEE_STATUS)
}

/// Returns a snapshot of the node's state.
pub(crate) fn node_status(agent: &Agent) -> NodeStatus {
    let node = agent.node();
    let (epoch, revision) = node.table.version();

    let slots = node.table.slots().into_iter().map(|(key, info)| SlotStatus {
        slot: key.slot,
        dedicated: key.dedicated,
        instance: info.instance,
        version: info.version,
        bundle_revision: info.bundle_revision,
        applied: info.applied,
        live: info.live,
    });

    let missing = agent.missing_capabilities().borrow().clone();
    let cooling = node.ipam.cooling().into_iter();
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    NodeStatus {
        pid: std::process::id(),
        guests: node.guests.name().to_owned(),
        accel: node.guests.accel().map(AccelSelector::available),
        epoch,
        revision,
        slots: slots.collect(),
        supervisors: node.supervisors.status(),
        pods: agent.pods().status().into_iter().map(|status| pod_summary(agent, status)).collect(),
        cooldown: cooling.map(|(ip, remaining)| (ip.to_string(), millis(remaining))).collect(),
        errors: agent.diagnostics(),
        missing_prerequisites: missing.into_iter().map(|missing| missing.message).collect(),
        sockets_rejected: node.delivery.rejection_counts(),
        history: node.history.events(),
    }
}

fn pod_summary(agent: &Agent, status: PodStatus) -> PodSummary {
    let reports = agent.node().table.statuses(&status.pod_uid, status.generation);
    let acks = reports.into_iter().map(|report| {
        let reported = report.status.unwrap_or_default();
        SlotAck {
            slot: report.slot.slot,
            dedicated: report.slot.dedicated,
            live: report.live,
            phase: reported.phase().into(),
            reason: PhaseReason::from_code(&reported.reason),
            message: reported.message,
            open_connections: reported.open_connections,
        }
    });
    PodSummary { acks: acks.collect(), status }
}

impl From<UnknownPodError> for AdminError {
    fn from(error: UnknownPodError) -> Self {
        Self::new(ErrorCode::NotFound, error.to_string(), SEE_STATUS)
    }
}
