//! Evaluates the policy on demand, for an input from the operator or from the audit log.

use std::sync::Arc;
use std::time::SystemTime;

use nova_audit::{Field, NetworkRecord, TOKEN_RULE, Verdict};
use nova_daemon::audit;
use nova_daemon::terminal::escape;
use nova_engine::engine::Policy;
use nova_engine::input::Input;
use nova_engine::method_guard;
use nova_engine::query::{Query, QueryError};
use nova_engine::transport::choose_port;
use nova_proto::admin::supervisor::{DecisionView, EndView, ExplanationView, ReplayView};
use nova_proto::admin::{AdminError, ErrorCode};
use serde_json::Value;

use super::{AdminState, view};
use crate::authz::{Router, dry_run};

const MAX_DECISION_ID_LEN: usize = 64;

pub(super) fn explain(state: &AdminState, input: Value) -> Result<ExplanationView, AdminError> {
    let input = prepare_input(input)?;
    Ok(view::effective_explanation(state, &*active_policy(state)?, &input))
}

/// Explains a call given in query syntax, under the active policy or an earlier revision.
pub(super) fn explain_pair(state: &AdminState, pair: &str, revision: Option<&str>) -> Result<Vec<EndView>, AdminError> {
    let bad_input = |error: QueryError| {
        let remedy = match error {
            QueryError::TlsRequired(_) => "call https://, or change the rule",
            QueryError::Wildcard => "here, name both ends",
            _ => {
                "write \"x -> service-a:8443 GET /v1/orders\", \"x -> api.example.com:443\" or \"spiffe://... -> a:https GET /p\""
            }
        };
        AdminError::new(ErrorCode::BadInput, error.to_string(), remedy)
    };

    let mut pair: Query = pair.parse().map_err(bad_input)?;
    let policy = match revision {
        None => active_policy(state)?,
        Some(revision) => state.feed.by_revision(revision, SystemTime::now()).ok_or_else(|| {
            let message = format!("revision {revision} is not in the store");
            let remedy = "use a revision from an audit record, or omit it to query the active policy";
            AdminError::new(ErrorCode::NotFound, message, remedy)
        })?,
    };

    pair.map_destination(|caller, host, port, is_udp| {
        let addresses = &state.endpoints.addresses().load();
        let local = &state.endpoints.peek();
        let rules = policy.data();
        let caller = &rules.full_name(caller)?;

        let router = Router { addresses, local, rules, caller, is_udp };
        let route = |port| router.route(host, port).map(|route| (route.host, route.port));
        route(if is_udp { port } else { choose_port(rules, caller, host, port, route) })
    });

    let endpoints = state.endpoints.load();
    let addresses = |workload: &str| {
        let specs =
            endpoints.iter().map(|endpoint| endpoint.spec()).filter(|spec| spec.workload.key().to_string() == workload);
        specs.flat_map(|spec| spec.ips().collect::<Vec<_>>()).collect()
    };

    let inputs = pair.inputs(&policy, &addresses).map_err(bad_input)?;
    let unchecked = pair.unchecked_end(&policy, &inputs);

    let explain_end = |input: Input| {
        let input = view::with_endpoint_port(state, &policy, input);
        EndView {
            input: serde_json::to_value(&input).unwrap_or_default(),
            explanation: view::effective_explanation(state, &policy, &input),
            unchecked: unchecked.clone(),
        }
    };
    Ok(inputs.into_iter().map(explain_end).collect())
}

pub(super) fn decide(state: &AdminState, input: Value) -> Result<DecisionView, AdminError> {
    let input = prepare_input(input)?;
    let policy = active_policy(state)?;
    let decision = dry_run(&policy, &input);
    Ok(view::effective_decision(state, &policy, &input, &decision).0)
}

/// Re-evaluates a recorded input against both its original revision and the active one.
pub(super) fn replay(state: &AdminState, decision_id: &str) -> Result<ReplayView, AdminError> {
    check_id(decision_id)?;

    // This node's own IDs take precedence, because a peer can claim any call ID.
    let record: NetworkRecord = audit::find(&state.audit_file, Field::DecisionId, decision_id)
        .or_else(|error| audit::find(&state.audit_file, Field::CallId, decision_id).map_err(|_| error))?;
    let decision_id = &record.decision_id;
    let recorded = view::recorded(&record);
    let cause = escape(&record.explain());

    let input = Input::from_audit_record(&record).map_err(|error| {
        let message = format!("failed to replay the audit record of decision {decision_id}: {error}");
        let remedy = "use the release that wrote the record; if that is this release, the record was modified";
        AdminError::new(ErrorCode::Failed, message, remedy)
    })?;

    if input.is_none() && record.rule == TOKEN_RULE {
        let message = format!("{decision_id} is a request to a token endpoint, which no rule decides. {cause}");
        return Err(AdminError::new(
            ErrorCode::NoDecision,
            message,
            "if it failed, check the credential's token block and its server",
        ));
    }

    let Some(input) = input else {
        let message =
            format!("decision {decision_id} ended as {} before the policy was evaluated. {cause}", recorded.reason);
        let remedy = "see the record's reason; there is no decision to replay";
        return Err(AdminError::new(ErrorCode::NoDecision, message, remedy));
    };

    let mut notes = Vec::from_iter(describe_service(&record));
    notes.extend(record.describe_addresses());
    notes.extend(describe_other_end(state, &record));
    let original = recorded_policy(state, &recorded.revision, &mut notes);
    let then = original.map(|policy| view::explanation(&policy, &input));

    let now = state.policy.load().map(|policy| view::repeated(state, &policy, &input, &record));
    if now.is_none() {
        notes.push("no policy is active now, so everything is denied; publish a bundle for this node".to_owned());
    }
    if let Some(original) = &then {
        notes.extend(explain_mismatch(&original.decision, &record));
    }

    Ok(ReplayView {
        decision_id: decision_id.to_owned(),
        time: record.time.clone(),
        recorded,
        cause,
        input: serde_json::to_value(&input).unwrap_or_default(),
        then,
        now,
        notes,
    })
}

/// Describes how the destination that the app dialed became the one that the policy evaluated.
fn describe_service(record: &NetworkRecord) -> Option<String> {
    let NetworkRecord { dest_dialed, dest_service, dest_host, .. } = record;
    if dest_dialed.is_empty() {
        return None;
    }

    let port = record.dest_port?;
    if dest_service.is_empty() {
        return Some(format!("the app dialed {dest_dialed}, which leads to {dest_host}:{port}"));
    }
    Some(format!("the app dialed {dest_dialed}, which is Service {dest_service} and leads to {dest_host}:{port}"))
}

/// Points to the other record of a call between workloads: the caller's, or that of a callee that refused the call.
fn describe_other_end(state: &AdminState, record: &NetworkRecord) -> Option<String> {
    let NetworkRecord { decision_id: id, call_id, .. } = record;
    if !call_id.is_empty() {
        return Some(format!("this is the callee's decision {id}; the caller's is {call_id}"));
    }
    if let Some((tenant, name)) = record.callee().filter(|_| record.is_handshake_refused_by_callee()) {
        return Some(format!(
            "the callee never got this ID; on its node, run `nova doctor` and `nova observe --denied {tenant}/{name}`"
        ));
    }
    if !record.is_refused_by_callee() {
        return None;
    }

    Some(match audit::find::<NetworkRecord>(&state.audit_file, Field::CallId, id) {
        Ok(callee) => format!("the callee refused the call with {}; replay {}", callee.reason, callee.decision_id),
        Err(_) => format!("the callee refused the call; replay {id} on its node"),
    })
}

/// Parses the operator's input. Rejects methods that are always denied, since they never reach the policy.
fn prepare_input(input: Value) -> Result<Input, AdminError> {
    let input = parse_input(input)?;
    method_guard::check(input.method().unwrap_or_default(), None).map_err(|error| {
        AdminError::new(ErrorCode::BadInput, error.to_string(), "use the method of the actual request")
    })?;
    Ok(input)
}

fn parse_input(input: Value) -> Result<Input, AdminError> {
    serde_json::from_value(input).map_err(|error| {
        let remedy = "specify direction and phase, then source, dest_host and dest_port (egress) or target, port and \
                      src_ip (ingress), and method and path for phase request";
        AdminError::new(ErrorCode::BadInput, format!("not a decision input: {error}"), remedy)
    })
}

pub(super) fn active_policy(state: &AdminState) -> Result<Arc<Policy>, AdminError> {
    state.policy.load().ok_or_else(|| {
        let remedy = "publish a bundle signed for this node; `policy` shows why the last one was rejected";
        AdminError::new(ErrorCode::NoPolicy, "no policy is active, so everything is denied", remedy)
    })
}

fn check_id(decision_id: &str) -> Result<(), AdminError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    if decision_id.is_empty() || decision_id.len() > MAX_DECISION_ID_LEN || !decision_id.bytes().all(is_allowed) {
        let remedy = "copy it from the x-nova-decision-id header or from an audit record";
        return Err(AdminError::new(ErrorCode::BadInput, "invalid decision id", remedy));
    }
    Ok(())
}

fn recorded_policy(state: &AdminState, revision: &str, notes: &mut Vec<String>) -> Option<Arc<Policy>> {
    if revision.is_empty() {
        notes.push("no policy was active at the time".to_owned());
        return None;
    }

    let policy = state.feed.by_revision(revision, SystemTime::now());
    if policy.is_none() {
        notes.push(format!("revision {revision} is no longer in the store: only the current verdict is shown"));
    }

    policy
}

/// Explains a mismatch between the recorded and the replayed verdict. The engine is deterministic, so a later stage
/// must have denied the call.
fn explain_mismatch(replayed: &DecisionView, record: &NetworkRecord) -> Option<String> {
    let cause = record.reason_with_detail();
    let is_denied = replayed.verdict == Verdict::Deny.as_str();
    match record.verdict.known() {
        Some(Verdict::Deny) if !is_denied => {
            Some(format!("the policy allowed the call, but it was later denied for another reason: {cause}"))
        }
        Some(Verdict::Error) if !is_denied => {
            Some(format!("the policy allowed the call, but it later failed for another reason: {cause}"))
        }
        _ if is_denied && record.verdict != Verdict::Deny => Some(
            "the audit record shows an allow, but the replay denies it: report this with the bundle and the record"
                .into(),
        ),
        _ => None,
    }
}
