//! Converts policy decisions and explanations to admin responses.

use std::net::IpAddr;
use std::sync::Arc;

use nova_audit::{DetailCode, NetworkRecord, Reason, Verdict};
use nova_engine::decision::Decision;
use nova_engine::engine::Policy;
use nova_engine::explain::{self, Check, Forecast, RuleEvaluation};
use nova_engine::input::Input;
use nova_engine::transport::repeated_input;
use nova_proto::admin::supervisor::{DecisionView, ExplanationView, RuleView, TestView};

use super::AdminState;
use crate::authz::{CredentialDenial, CredentialDenialReason, check_credential, dry_run};
use crate::endpoint::EndpointSpec;
use crate::endpoint::owner::AddressOwner;
use crate::endpoint::port_mismatch::PortMismatch;

pub(super) fn decision(policy: &Policy, decision: &Decision) -> DecisionView {
    let verdict = match (decision.allow, decision.would_deny) {
        (true, false) => Verdict::Allow,
        (true, true) => Verdict::WouldDeny,
        (false, _) => Verdict::Deny,
    };
    DecisionView {
        revision: policy.revision().to_owned(),
        verdict: verdict.as_str().to_owned(),
        reason: decision.reason.as_str().to_owned(),
        rule: decision.rule_id.to_string(),
        credential: decision.credential.to_string(),
    }
}

/// Returns the decision that this node would enforce now. If it lacks the credential for an allowed call, returns a
/// denial and its cause.
pub(super) fn effective_decision(
    state: &AdminState,
    policy: &Policy,
    input: &Input,
    verdict: &Decision,
) -> (DecisionView, Option<CredentialDenial>) {
    let granted = decision(policy, verdict);
    let endpoints = state.endpoints.load();

    let workload = policy.data().full_name(input.workload());
    let endpoint = endpoints.iter().map(|endpoint| endpoint.spec()).find(|spec| {
        Some(spec.workload.key().to_string()) == workload && spec.credentials.contains(&*verdict.credential)
    });
    match check_credential(policy, input, verdict, &state.credentials, endpoint.as_deref()) {
        Ok(()) => (granted, None),
        Err(error) => {
            let reason = error.cause.reason().as_str().to_owned();
            (DecisionView { verdict: Verdict::Deny.as_str().to_owned(), reason, ..granted }, Some(error))
        }
    }
}

/// Like [`explanation`], but also checks that this node can inject the rule's credential, and that a rule for
/// addresses applies.
pub(super) fn effective_explanation(state: &AdminState, policy: &Policy, input: &Input) -> ExplanationView {
    let explained = explanation(policy, input);
    let (decision, denial) = effective_decision(state, policy, input, &dry_run(policy, input));
    let hint = denial.map_or(explained.hint, |denial| {
        format!("rule {} uses credential {}: {}", decision.rule, denial.name, remedy(denial.cause))
    });
    let hint = port_hint(state, policy, input).unwrap_or(hint);
    apply_address_table(state, input, ExplanationView { decision, hint, ..explained })
}

/// Replaces the bundle's name of an inbound port with the name that an endpoint has for it, which a real call has.
pub(super) fn with_endpoint_port(state: &AdminState, policy: &Policy, input: Input) -> Input {
    for spec in callee_endpoints(state, policy, &input) {
        let mismatches = PortMismatch::all(&spec.workload, policy.data());
        if let Some(mismatch) = mismatches.iter().find(|mismatch| mismatch.name_in_bundle == input.port()) {
            return input.with_port(mismatch.port.name.as_str());
        }
    }
    input
}

/// Describes the mismatch if an inbound call is to an endpoint's port that the bundle does not list.
fn port_hint(state: &AdminState, policy: &Policy, input: &Input) -> Option<String> {
    callee_endpoints(state, policy, input).iter().find_map(|spec| {
        let mismatches = PortMismatch::all(&spec.workload, policy.data());
        let own = mismatches.iter().find(|mismatch| Some(mismatch.port.name.as_str()) == input.port())?;
        Some(own.to_string())
    })
}

/// Returns the endpoints of the workload that an inbound call is for.
fn callee_endpoints(state: &AdminState, policy: &Policy, input: &Input) -> Vec<Arc<EndpointSpec>> {
    let callee = input.port().and(policy.data().full_name(input.workload()));
    let endpoints = state.endpoints.load();
    let specs = endpoints.iter().map(|endpoint| endpoint.spec());
    specs.filter(|spec| Some(spec.workload.key().to_string()) == callee).collect()
}

/// Corrects the explanation of a call without mTLS to or from a workload's address, which the policy does not know.
fn apply_address_table(state: &AdminState, input: &Input, explained: ExplanationView) -> ExplanationView {
    let Some(address) = unauthenticated_address(state, input) else { return explained };
    if matches!(state.endpoints.owner_of(address), None | Some(AddressOwner::Ordinary(_))) {
        return explained;
    }

    let (reason, remedy) = match input.host() {
        Some(_) => (Reason::AddressForbidden, "a rule for its workload covers it if the node agent lists its pod"),
        None => (Reason::NoClientCert, "the client must present a certificate"),
    };
    let hint = format!("{address} is a workload's address, to which no rule for addresses applies; {remedy}");

    let mut decision = explained.decision;
    if decision.verdict != Verdict::Deny.as_str() {
        Verdict::Deny.as_str().clone_into(&mut decision.verdict);
        reason.as_str().clone_into(&mut decision.reason);
    }
    ExplanationView { decision, hint, ..explained }
}

/// Returns the address by which the policy knows the other end of a call, unless it knows more.
fn unauthenticated_address(state: &AdminState, input: &Input) -> Option<IpAddr> {
    if let Some(host) = input.host() {
        return host.address();
    }

    // A client with the address of an endpoint may be a process on the host.
    let source = input.src_ip()?.parse().ok()?;
    let is_identified = input.peer_ca().is_some() || input.token().is_some();
    (!is_identified && state.endpoints.load().by_ip(source).is_none()).then_some(source)
}

/// Like [`effective_explanation`], but also considers whatever stopped the recorded attempt.
pub(super) fn repeated(state: &AdminState, policy: &Policy, input: &Input, record: &NetworkRecord) -> ExplanationView {
    let explained = effective_explanation(state, policy, &repeated_input(policy.data(), input, record));

    // The node's current credentials have just been checked, which supersedes the record.
    let is_rechecked = matches!(
        record.detail_code(),
        Some(
            DetailCode::CredentialPod
                | DetailCode::CredentialMissing
                | DetailCode::CredentialStale
                | DetailCode::CredentialHost
                | DetailCode::CredentialExpired
        )
    );
    let is_denied_by_node = matches!(
        explained.decision.reason.parse(),
        Ok(Reason::CredentialNotGranted | Reason::CredentialUnavailable | Reason::EngineError)
    );

    let Forecast { verdict, reason, hint, .. } = explain::forecast(policy, input, record);
    let reason = reason.to_string();
    if is_rechecked || is_denied_by_node || reason == explained.decision.reason {
        return explained;
    }

    let decision = DecisionView { verdict: <&str>::from(verdict).to_owned(), reason, ..explained.decision };
    ExplanationView { decision, hint, ..explained }
}

fn remedy(error: CredentialDenialReason) -> &'static str {
    match error {
        CredentialDenialReason::Host => "its declaration does not list this host; ask its owner to add it",
        CredentialDenialReason::Plaintext => {
            "it is only injected into requests sent over TLS; use tls: originate or tls: intercept"
        }
        CredentialDenialReason::Pod => "no pod of the workload on this node lists it in `credentials`",
        CredentialDenialReason::Missing => {
            "this node has no value for it: add one to [credentials] dir or to the store; `ready` reports \
             invalid values"
        }
        CredentialDenialReason::Stale => {
            "the store has not responded within [credentials] max_stale; `ready` shows why"
        }
        CredentialDenialReason::Form => "its value is not valid for its form",
        CredentialDenialReason::Expired => "its certificate has expired or is not valid yet; replace the value",
        CredentialDenialReason::TokenCeiling => "a ceiling of the tenant forbids its token endpoint",
    }
}

/// Returns the engine's verdict along with the checks that led to it.
pub(super) fn explanation(policy: &Policy, input: &Input) -> ExplanationView {
    let explanation = explain::explain(policy, input);
    ExplanationView {
        decision: decision(policy, &explanation.decision),
        rules: explanation.rules.into_iter().map(rule_view).collect(),
        omitted: explanation.omitted,
        hint: explanation.hint,
    }
}

fn rule_view(evaluation: RuleEvaluation) -> RuleView {
    let RuleEvaluation { rule, candidate, audit, tests, .. } = evaluation;
    let to_view = |Check { test, expected, actual, ok }| TestView { test: test.to_owned(), expected, actual, ok };
    RuleView { rule, candidate, audit, tests: tests.into_iter().map(to_view).collect() }
}

pub(super) fn recorded(record: &NetworkRecord) -> DecisionView {
    DecisionView {
        revision: record.revision.clone(),
        verdict: record.verdict.to_string(),
        reason: record.reason.to_string(),
        rule: record.rule.clone(),
        credential: record.credential.clone(),
    }
}
