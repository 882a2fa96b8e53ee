//! The answer to each question.

use std::time::{Instant, SystemTime};

use nova_daemon::admin::{Code, Failure};
use nova_model::{Backend, Port};
use serde::Serialize;
use serde_json::Value;

use super::protocol::{
    BudgetView, CheckView, ConnectionView, EndpointView, IdentityView, MemoryView, ReadyView, Request,
};
use super::{AdminHandles, replay, socket};
use crate::conn::Live;
use crate::endpoint::refusals::Refusal;
use crate::endpoint::{Endpoint, Stage};

/// Answers one question. May block: decisions, and a search of the audit log.
pub(super) fn answer(handles: &AdminHandles, request: Request) -> Result<Value, Failure> {
    match request {
        Request::Instance => json(&handles.instance),
        Request::Endpoints => json(&endpoints(handles)),
        Request::Connections => json(&connections(handles)),
        Request::Policy => json(&handles.feed.status(SystemTime::now())),
        Request::Ready => json(&ready(handles)),
        Request::Metrics => json(&handles.parts.measure()),
        Request::Explain { input } => json(&replay::explain(handles, input)?),
        Request::ExplainPair { pair, revision } => json(&replay::explain_pair(handles, &pair, revision.as_deref())?),
        Request::ExplainSocket { pod } => json(&socket::explain(handles, &pod)?),
        Request::Decide { input } => json(&replay::decide(handles, input)?),
        Request::Replay { decision_id } => json(&replay::replay(handles, &decision_id)?),
    }
}

fn json(answer: &impl Serialize) -> Result<Value, Failure> {
    let failed = |error| Failure::new(Code::Failed, format!("the answer cannot be written: {error}"), "report this");
    serde_json::to_value(answer).map_err(failed)
}

fn endpoints(handles: &AdminHandles) -> Vec<EndpointView> {
    let table = handles.endpoints.load();
    let refused = handles.endpoints.refusals().rows().into_iter().map(refused_view);
    let mut views: Vec<_> = table.iter().map(|endpoint| endpoint_view(handles, endpoint)).chain(refused).collect();
    views.sort_by(|a, b| (&a.workload, &a.pod_uid).cmp(&(&b.workload, &b.pod_uid)));
    views
}

fn endpoint_view(handles: &AdminHandles, endpoint: &Endpoint) -> EndpointView {
    let spec = endpoint.spec();
    let status = endpoint.status.load_full();
    let (phase, reason, message) =
        status.as_ref().map_or(("", "", ""), |status| (status.phase, status.reason, status.message.as_str()));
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
            Backend::Uds { file } => format!("uds {}", file.as_str()),
        },
        stage: stage(endpoint.stage()).to_owned(),
        phase: phase.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        ports: spec.workload.ports.iter().map(port).collect(),
        connections: endpoint.open_connections(),
        max_connections: spec.limits.max_connections,
        memory: endpoint.memory.held(),
        svid_seconds_left: endpoint.svid.seconds_left(SystemTime::now()),
        lacks: lacks(handles, endpoint),
    }
}

fn lacks(handles: &AdminHandles, endpoint: &Endpoint) -> Vec<String> {
    let spec = endpoint.spec();
    let guest = (endpoint.serves_guest() && !endpoint.silence.is_over()).then(|| "guest".to_owned());
    let absent = spec.credentials.iter().filter(|name| handles.credentials.get(&spec.workload, name).is_err());
    guest.into_iter().chain(absent.map(|name| format!("credential:{name}"))).collect()
}

/// An update that was refused. Its pod may have another row: the endpoint as it was before the update.
fn refused_view(refusal: Refusal) -> EndpointView {
    let Refusal { pod, generation, phase, reason, message } = refusal;
    EndpointView {
        workload: String::new(),
        tenant: String::new(),
        pod_uid: pod,
        generation,
        ip: String::new(),
        backend: String::new(),
        stage: if phase == Refusal::REJECTED { "refused" } else { "waiting" }.to_owned(),
        phase: phase.to_owned(),
        reason: reason.to_owned(),
        message,
        ports: Vec::new(),
        connections: 0,
        max_connections: 0,
        memory: 0,
        svid_seconds_left: None,
        lacks: Vec::new(),
    }
}

fn stage(stage: Stage) -> &'static str {
    match stage {
        Stage::Waiting => "waiting",
        Stage::EgressOnly => "egress only",
        Stage::Serving => "serving",
        Stage::Draining => "draining",
        Stage::Closed => "closed",
    }
}

fn port(port: &Port) -> String {
    format!("{}:{}/{}/{}", port.name, port.port, port.mode.as_str(), port.protocol.as_str())
}

fn connections(handles: &AdminHandles) -> Vec<ConnectionView> {
    let now = Instant::now();
    let view = |live: Live| ConnectionView {
        decision_id: live.decision_id,
        direction: live.direction.as_str().to_owned(),
        workload: live.workload,
        peer: live.peer,
        what: live.what,
        age_ms: u64::try_from(now.saturating_duration_since(live.since).as_millis()).unwrap_or(u64::MAX),
    };
    handles.connections.list().into_iter().map(view).collect()
}

fn ready(handles: &AdminHandles) -> ReadyView {
    let check = |(name, problem): (String, Option<String>)| CheckView {
        name,
        ok: problem.is_none(),
        message: problem.unwrap_or_default(),
    };
    let checks: Vec<_> = handles.parts.needed().map(check).collect();
    ReadyView {
        node: handles.node.clone(),
        ready: checks.iter().all(|check| check.ok),
        checks,
        connections: budget(handles),
        memory: memory(handles),
        identity: identity(handles),
        warnings: handles.parts.warnings(SystemTime::now()),
    }
}

fn identity(handles: &AdminHandles) -> IdentityView {
    let source = &handles.identity;
    IdentityView {
        source: handles.identity_source.to_owned(),
        trust_domain: source.trust_bundles().borrow().trust_domain().to_string(),
        roots_age_seconds: source.age_of_roots().as_secs(),
    }
}

fn budget(handles: &AdminHandles) -> BudgetView {
    let view = handles.endpoints.budget().view();
    BudgetView {
        budget: view.connections,
        open: handles.endpoints.load().iter().map(|endpoint| endpoint.open_connections()).sum(),
        guaranteed: view.guaranteed,
        shared: view.shared,
        shared_open: view.shared_used,
    }
}

fn memory(handles: &AdminHandles) -> MemoryView {
    let memory = handles.endpoints.budget().memory();
    MemoryView { budget: memory.limit(), held: memory.held() }
}
