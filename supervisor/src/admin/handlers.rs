//! Admin request handlers.

use std::time::{Instant, SystemTime};

use nova_daemon::admin::to_json;
use nova_model::{Backend, Port};
use nova_proto::admin::AdminError;
use nova_proto::admin::supervisor::{
    BudgetView, ConnectionView, EndpointView, IdentityView, MemoryView, Prerequisite, ReadyView, ReplicasView, Request,
};
use nova_proto::phase::Phase;
use serde_json::Value;

use super::{AdminState, dependencies, replay, socket};
use crate::conn::ConnectionInfo;
use crate::credentials::is_stored;
use crate::endpoint::Endpoint;
use crate::endpoint::rejections::EndpointRejection;

/// Handles one request. May block while it evaluates the policy or searches the audit log.
pub(super) fn handle(state: &AdminState, request: Request) -> Result<Value, AdminError> {
    match request {
        Request::Instance => to_json(&state.instance),
        Request::Endpoints => to_json(&endpoints(state)),
        Request::Replicas => to_json(&replicas(state)),
        Request::Dependencies { workload } => {
            let policy = replay::active_policy(state)?;
            to_json(&dependencies::derive(policy.data(), &workload)?)
        }
        Request::Connections => to_json(&connections(state)),
        Request::Policy => to_json(&state.feed.status(SystemTime::now())),
        Request::Ready => to_json(&ready(state)),
        Request::FlushAudit => to_json(&flush_audit(state)),
        Request::Metrics => to_json(&state.components.collect_metrics()),
        Request::Explain { input } => to_json(&replay::explain(state, input)?),
        Request::ExplainPair { pair, revision } => to_json(&replay::explain_pair(state, &pair, revision.as_deref())?),
        Request::ExplainSocket { pod } => to_json(&socket::explain(state, &pod)?),
        Request::Decide { input } => to_json(&replay::decide(state, input)?),
        Request::Replay { decision_id } => to_json(&replay::replay(state, &decision_id)?),
    }
}

/// Data-plane threads write denials at once, but batch the records of allowed calls.
fn flush_audit(state: &AdminState) -> bool {
    let are_submitted = state.workers.submit_records();
    let unwritten = state.audit.upgrade().and_then(|audit| audit.flush());
    are_submitted && unwritten == Some(0)
}

fn endpoints(state: &AdminState) -> Vec<EndpointView> {
    let table = state.endpoints.load();
    let rejected = state.endpoints.rejections().list().into_iter().map(rejected_view);
    let mut views: Vec<_> = table.iter().map(|endpoint| endpoint_view(state, endpoint)).chain(rejected).collect();
    views.sort_by(|a, b| (&a.workload, &a.tenant, &a.pod_uid).cmp(&(&b.workload, &b.tenant, &b.pod_uid)));
    views
}

fn endpoint_view(state: &AdminState, endpoint: &Endpoint) -> EndpointView {
    let spec = endpoint.spec();
    let status = endpoint.status.load_full();
    let (phase, reason, message) =
        status.as_ref().map(|status| (status.phase, status.reason, status.message.as_str())).unwrap_or_default();
    EndpointView {
        workload: spec.workload.id.to_string(),
        tenant: spec.workload.tenant.to_string(),
        pod_uid: spec.pod_uid.to_string(),
        generation: spec.generation,
        ip: spec.ips().map(|ip| ip.to_string()).collect::<Vec<_>>().join(" "),
        backend: match &spec.guest.backend {
            Backend::Vsock { cid } => format!("vsock cid {cid}"),
            Backend::Hybrid { file, half_close: true, .. } => format!("hybrid {file}"),
            Backend::Hybrid { file, half_close: false, .. } => format!("hybrid {file} framed"),
            Backend::Direct { .. } => "direct".to_owned(),
            Backend::Uds { file } => format!("uds {}", file.as_str()),
        },
        stage: endpoint.stage().to_string(),
        phase,
        reason,
        message: message.to_owned(),
        ports: spec.workload.ports.iter().map(port).collect(),
        connections: endpoint.open_connections(),
        max_connections: spec.limits.max_connections,
        memory: endpoint.memory.used(),
        svid_ttl_seconds: endpoint.svid.ttl_secs(SystemTime::now()),
        lacks: missing_resources(state, endpoint),
        audit_budget: state.audit.upgrade().map(|audit| audit.budget_view(&spec.pod_uid)).unwrap_or_default(),
    }
}

fn missing_resources(state: &AdminState, endpoint: &Endpoint) -> Vec<Prerequisite> {
    let spec = endpoint.spec();
    let guest = (endpoint.serves_guest() && !endpoint.first_contact.has_connected()).then_some(Prerequisite::Guest);
    let stored = spec.credentials.iter().filter(|name| is_stored(&state.policy, name));
    let absent = stored.filter(|name| state.credentials.get(&spec.workload, name).is_err());
    guest.into_iter().chain(absent.cloned().map(Prerequisite::Credential)).collect()
}

/// Describes a rejected update. The pod may also be listed with the endpoint as it was before the update.
fn rejected_view(rejection: EndpointRejection) -> EndpointView {
    let EndpointRejection { pod, generation, phase, reason, message } = rejection;
    EndpointView {
        pod_uid: pod,
        generation,
        stage: if phase == Phase::Rejected { "refused" } else { "waiting" }.to_owned(),
        phase,
        reason,
        message,
        ..EndpointView::default()
    }
}

fn port(port: &Port) -> String {
    format!("{}:{}/{}/{}", port.name, port.port, port.mode.as_str(), port.protocol.as_str())
}

fn replicas(state: &AdminState) -> Vec<ReplicasView> {
    let listed = state.endpoints.addresses().replicas().into_iter();
    listed.map(|(workload, addresses)| ReplicasView { workload, addresses }).collect()
}

fn connections(state: &AdminState) -> Vec<ConnectionView> {
    let now = Instant::now();
    state.connections.list().into_iter().map(|info| connection_view(info, now)).collect()
}

fn connection_view(info: ConnectionInfo, now: Instant) -> ConnectionView {
    ConnectionView {
        decision_id: info.decision_id,
        direction: info.direction.as_str().to_owned(),
        workload: info.workload.name.into(),
        tenant: info.workload.tenant.into(),
        peer: info.peer,
        target: info.target,
        age_ms: u64::try_from(now.saturating_duration_since(info.opened_at).as_millis()).unwrap_or(u64::MAX),
    }
}

fn ready(state: &AdminState) -> ReadyView {
    ReadyView {
        node: state.node.clone(),
        readiness: state.components.readiness(),
        connections: budget(state),
        memory: memory(state),
        identity: identity(state),
    }
}

fn identity(state: &AdminState) -> IdentityView {
    let source = &state.identity;
    IdentityView {
        source: state.identity_source.to_owned(),
        trust_domain: source.trust_bundles().borrow().trust_domain().to_string(),
        roots_age_seconds: source.roots_age().as_secs(),
    }
}

fn budget(state: &AdminState) -> BudgetView {
    let view = state.endpoints.budget().snapshot();
    BudgetView {
        budget: view.connections,
        open: state.endpoints.load().iter().map(|endpoint| endpoint.open_connections()).sum(),
        guaranteed: view.guaranteed,
        shared: view.shared,
        shared_open: view.shared_used,
    }
}

fn memory(state: &AdminState) -> MemoryView {
    let memory = state.endpoints.budget().memory();
    MemoryView { budget: memory.limit(), held: memory.used() }
}
