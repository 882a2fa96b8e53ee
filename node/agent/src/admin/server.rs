//! Admin socket server.

use std::sync::Arc;
use std::time::Duration;

use nova_daemon::unix::{UnixListener, UnixStream};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{AdminRequest, AdminResponse, NodeStatus, PodSummary, SlotAck, SlotStatus};
use crate::agent::Agent;
use crate::guest::AccelSelector;
use crate::pods::{Phase, PodResult, PodStatus};

/// Maximum request length in bytes.
const MAX_REQUEST_LEN: usize = 4096;
/// Maximum time to wait for a drain or restart before responding with an error.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(600);
/// Poll interval for `wait` and `stop` requests.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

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
        let response = match serde_json::from_str(&line) {
            Ok(request) => handle_request(request, agent).await,
            Err(error) => AdminResponse::from_error(format!("invalid request: {error}")),
        };

        let mut text = serde_json::to_string(&response).unwrap_or_default();
        text.push('\n');
        if write.write_all(text.as_bytes()).await.is_err() {
            return;
        }

        line.clear();
        read.get_mut().set_limit(MAX_REQUEST_LEN as u64);
    }
}

async fn handle_request(request: AdminRequest, agent: &Agent) -> AdminResponse {
    match request {
        AdminRequest::Status => AdminResponse::with_status(node_status(agent)),
        AdminRequest::CheckKvm => {
            let Some(accel) = agent.node().guests.accel() else {
                return AdminResponse::from_error("agent does not run microVMs; start it with --guests microvm");
            };
            AdminResponse { ok: true, kvm_error: accel.check_kvm().await.err(), ..AdminResponse::default() }
        }
        AdminRequest::Drain { pod_uid } => {
            let drained = agent.pods().drain(&pod_uid);
            match drained {
                Ok(status_rx) => wait_for_pod(status_rx, |pod| pod.phase == Phase::Stopped).await,
                Err(error) => AdminResponse::from_error(error.to_string()),
            }
        }
        AdminRequest::Restart { pod_uid } => {
            let restarted = agent.pods().restart(&pod_uid);
            wait_for_start(restarted).await
        }
        AdminRequest::Sandbox { pod_uid, sandbox } => {
            if !agent.node().guests.needs_sandbox() {
                return AdminResponse::from_error("agent does not use Kata sandboxes; start it with --guests kata");
            }
            let started = agent.pods().enter_sandbox(&pod_uid, sandbox);
            wait_for_start(started).await
        }
        AdminRequest::Wait { phase, pod_uid, timeout_ms } => {
            wait_for_phase(agent, phase, pod_uid.as_deref(), timeout_ms).await
        }
        AdminRequest::Stop => {
            agent.shut_down_gracefully();
            while !agent.pods().is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            AdminResponse { ok: true, ..AdminResponse::default() }
        }
    }
}

fn has_started(phase: Phase) -> bool {
    matches!(phase, Phase::Pending | Phase::Ready | Phase::Running | Phase::Exited | Phase::Restarting | Phase::Failed)
}

/// Waits until the next generation of a pod has started.
async fn wait_for_start(pod: PodResult) -> AdminResponse {
    match pod {
        Ok(status_rx) => {
            let old_generation = status_rx.borrow().generation;
            wait_for_pod(status_rx, |pod| pod.generation > old_generation && has_started(pod.phase)).await
        }
        Err(error) => AdminResponse::from_error(error.to_string()),
    }
}

async fn wait_for_pod(
    mut status_rx: watch::Receiver<PodStatus>,
    is_done: impl Fn(&PodStatus) -> bool,
) -> AdminResponse {
    match tokio::time::timeout(OPERATION_TIMEOUT, status_rx.wait_for(is_done)).await {
        Ok(Ok(pod)) if pod.phase == Phase::Failed => AdminResponse::from_error(pod.reason.clone()),
        Ok(Ok(pod)) => AdminResponse { ok: true, pod: Some(pod.clone()), ..AdminResponse::default() },
        Ok(Err(_)) => AdminResponse::from_error("pod was removed while waiting"),
        Err(_) => AdminResponse::from_error("operation is still in progress; see `nova-agent status`"),
    }
}

async fn wait_for_phase(agent: &Agent, phase: Phase, pod_uid: Option<&str>, timeout_ms: u64) -> AdminResponse {
    let deadline = Instant::now() + Duration::from_millis(timeout_ms);
    loop {
        if all_in_phase(&agent.pods().status(), phase, pod_uid) {
            return AdminResponse::with_status(node_status(agent));
        }

        if Instant::now() >= deadline {
            let status = node_status(agent);
            let error = Some(timeout_message(&status, pod_uid));
            return AdminResponse { ok: false, error, status: Some(status), ..AdminResponse::default() };
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn all_in_phase(pods: &[PodStatus], phase: Phase, pod_uid: Option<&str>) -> bool {
    let mut selected = pods.iter().filter(|pod| pod_uid.is_none_or(|uid| pod.pod_uid == uid)).peekable();
    selected.peek().is_some() && selected.all(|pod| pod.phase == phase)
}

fn timeout_message(status: &NodeStatus, pod_uid: Option<&str>) -> String {
    if let Some(uid) = pod_uid
        && status.pods.iter().all(|pod| pod.status.pod_uid != uid)
    {
        return format!("timed out: no pod {uid} on this node; set --pod to a pod that `nova-agent status` lists");
    }

    let pods = status.pods.iter().map(|pod| format!("{} is {:?}", pod.status.pod_uid, pod.status.phase).to_lowercase());
    format!("timed out: {}; see `nova-agent status` for details", pods.collect::<Vec<_>>().join(", "))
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
        let phase = if reported.phase == 0 { String::new() } else { reported.phase().as_str_name().to_owned() };
        SlotAck {
            slot: report.slot.slot,
            dedicated: report.slot.dedicated,
            live: report.live,
            phase,
            reason: reported.reason,
            message: reported.message,
            open_connections: reported.open_connections,
        }
    });
    PodSummary { acks: acks.collect(), status }
}

impl AdminResponse {
    fn from_error(error: impl Into<String>) -> Self {
        Self { ok: false, error: Some(error.into()), ..Self::default() }
    }

    fn with_status(status: NodeStatus) -> Self {
        Self { ok: true, status: Some(status), ..Self::default() }
    }
}
