//! Compares the policy decision in one audit record with the decision of the proposed rules.

use nova_audit::{Direction, NetworkRecord, Phase, Reason, Verdict};
use nova_engine::data::NodeData;
use nova_engine::decision::{Decision, DecisionReason};
use nova_engine::input::{Input, LOCAL_CA, McpMessage};
use nova_engine::reference;
use nova_engine::site::SitePolicy;
use nova_engine::transport::{PlaintextHandling, app_tls_input, dial_target, plaintext_handling, repeated_input};
use nova_model::DEV_TRUST_DOMAIN;
use serde::Serialize;

/// The reason why a record cannot be compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Unjudged {
    /// The line is truncated, too long or not an audit record.
    Unreadable,
    /// The supervisor only counted these denials.
    Summarized,
    /// The call ended before the policy had decided.
    NoDecision,
    /// The input was edited or removed, or has an unknown format.
    InvalidInput,
    /// One end of the call is not in the workload table.
    UnknownWorkload,
    /// The outcome depends on requests inside a connection that was denied or opaque.
    UnseenRequests,
    /// The outcome depends on a bearer token or a claim that no rule read at the time.
    UnseenToken,
}

impl Unjudged {
    /// Returns a description for a report.
    pub fn description(self) -> &'static str {
        match self {
            Self::Unreadable => "lines that are truncated or are not audit records",
            Self::Summarized => "denials that were only counted in a summary",
            Self::NoDecision => "calls that ended before the policy had decided",
            Self::InvalidInput => "records whose input is redacted or has an unknown format",
            Self::UnknownWorkload => "calls from or to a workload that is not in the table",
            Self::UnseenRequests => "denied or opaque connections whose requests were not seen",
            Self::UnseenToken => "requests whose token or claims were not recorded",
        }
    }
}

/// A recorded call and both decisions about it.
pub(super) struct Comparison {
    pub(super) input: Input,
    pub(super) was_allowed: bool,
    pub(super) proposed: Decision,
}

/// Decides a recorded call with `data`, the proposed rules compiled for all workloads, and then with `site`.
pub(super) fn compare(data: &NodeData, site: &mut SitePolicy, record: &NetworkRecord) -> Result<Comparison, Unjudged> {
    let (recorded, was_allowed) = recorded_decision(record)?;
    let mut input = recorded.clone();
    if !data.workloads.contains_key(input.workload()) {
        return Err(Unjudged::UnknownWorkload);
    }
    if data.trust_domain == DEV_TRUST_DOMAIN {
        input = input.with_trust_domain(DEV_TRUST_DOMAIN);
    }

    input = repeated_input(data, &input, record);
    if input.phase() == Phase::Opaque && record.reason == Reason::NeedsOpaqueGrant {
        input = app_tls_input(data, &input);
    }

    let mut proposed = decide(data, &input);
    if input.direction() == Direction::Egress && proposed.reason == DecisionReason::NeedsOpaqueGrant {
        // The supervisor would accept the tunnel and inspect it.
        if record.reason != Reason::NoGrant {
            return Err(Unjudged::UnseenRequests);
        }
        input = input.connect();
        proposed = decide(data, &input);
    }

    if proposed.reason == DecisionReason::NoGrant && has_unknown_peer(data, &input) {
        return Err(Unjudged::UnknownWorkload);
    }
    if !proposed.allow && needs_unseen_token(data, &input, record) {
        return Err(Unjudged::UnseenToken);
    }

    if proposed.allow && lacks_required_tls(data, &input, &proposed, record) {
        proposed = Decision::deny(DecisionReason::TlsRequired);
    }

    // Site modules see the peer in its real trust domain.
    let seen = if input.direction() == Direction::Ingress { &recorded } else { &input };
    let proposed = site.narrow(data, seen, proposed);
    Ok(Comparison { input, was_allowed, proposed })
}

/// Returns the input and whether the policy allowed it. `verdict` does not say, because later stages overwrite it.
fn recorded_decision(record: &NetworkRecord) -> Result<(Input, bool), Unjudged> {
    let input = match Input::from_audit_record(record) {
        Ok(Some(input)) if record.reason != Reason::EngineError => input,
        Ok(None) if !record.phase.is_absent() => return Err(Unjudged::InvalidInput),
        Ok(_) => return Err(Unjudged::NoDecision),
        Err(_) => return Err(Unjudged::InvalidInput),
    };

    Ok(match (input.phase(), record.reason.known()) {
        // The app sent TLS into a tunnel that had been denied as an opaque stream.
        (Phase::Connect, Some(Reason::NeedsOpaqueGrant | Reason::AppTlsToWorkload)) => (input.opaque(), false),
        (Phase::Connect, reason) => (input, !matches!(reason, Some(Reason::NoGrant | Reason::SiteDenied))),
        (_, Some(Reason::TlsRequired)) => (input, record.verdict == Verdict::WouldDeny),
        _ => (input, !record.rule.is_empty()),
    })
}

/// Returns whether the app sent plaintext, which `decision` does not forward. The record of a tunnel shows that only if
/// it needed TLS at the time.
fn lacks_required_tls(data: &NodeData, input: &Input, decision: &Decision, record: &NetworkRecord) -> bool {
    let Some(target) = dial_target(data, input, decision) else { return false };
    let handling = plaintext_handling(data, input, &target);

    if input.phase() == Phase::Request {
        !record.intercepted && handling == PlaintextHandling::Deny
    } else {
        record.reason == Reason::TlsRequired && !handling.forwards()
    }
}

fn decide(data: &NodeData, input: &Input) -> Decision {
    let decision = reference::decide(data, input);
    if decision.reason != DecisionReason::NeedsMcpMessage {
        return decision;
    }

    // The record has no message, but another rule may allow the request with any.
    let unparsed = reference::decide(data, &input.clone().with_mcp(&McpMessage::new(McpMessage::UNPARSED)));
    if unparsed.allow { unparsed } else { decision }
}

/// Returns whether the other end of the call is named like a workload, but is not in the table.
fn has_unknown_peer(data: &NodeData, input: &Input) -> bool {
    let Some((tenant, name)) = caller_workload(input).or_else(|| callee_workload(input)) else { return false };
    !data.workloads.contains_key(&format!("{tenant}/{name}"))
}

/// Returns the tenant and name in the peer's SPIFFE ID, if the local CA issued it.
fn caller_workload(input: &Input) -> Option<(&str, &str)> {
    if input.peer_ca() != Some(LOCAL_CA) {
        return None;
    }

    let (_, path) = input.peer()?.split_once("/t/")?;
    path.split_once("/w/")
}

/// Returns the tenant and name of the destination, if its host is a workload name.
fn callee_workload(input: &Input) -> Option<(&str, &str)> {
    let host = input.dest_host()?;
    match host.strip_suffix(".nova") {
        Some(name) => name.rsplit_once('.').map(|(name, tenant)| (tenant, name)),
        None if host.contains(['.', ':']) => None,
        None => Some((input.workload().split_once('/')?.0, host)),
    }
}

/// Returns whether a rule reads more of a token than the record has. The supervisor verifies tokens only on ports with
/// a token rule, and records only the claims that those rules read.
fn needs_unseen_token(data: &NodeData, input: &Input, record: &NetworkRecord) -> bool {
    if input.direction() != Direction::Ingress || input.phase() != Phase::Request {
        return false;
    }

    let rules = reference::candidates(data, &input.connect());
    rules.iter().filter_map(|rule| rule.jwt.as_ref()).any(|required| match input.token() {
        None => record.reason != Reason::TokenMissing,
        Some(token) => {
            *token.issuer == *required.issuer && required.claims.keys().any(|name| token.claim(name).is_empty())
        }
    })
}
