//! Predicts whether a recorded call would succeed now. The policy's verdict is not enough, because later stages also
//! reject calls: TLS handling, the SSRF guard, credential injection and the upstream itself.

use nova_audit::{Code, DetailCode, Direction, NetworkRecord, Phase, Reason, Verdict};
use serde::Serialize;

use super::hints::{intercepts, is_http_port, targets, tls_hint, tls_required_hint};
use crate::data::{EgressTarget, UpstreamTls};
use crate::decision::{Decision, DecisionReason};
use crate::engine::Policy;
use crate::input::Input;
use crate::{reference, transport};

/// The expected outcome of repeating a call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Forecast {
    /// Whether the call would succeed.
    pub verdict: ForecastVerdict,
    /// The audit reason that it would get, or that it got last time if the verdict is unknown.
    pub reason: Code<Reason>,
    /// ID of the rule that matches, if any.
    pub rule: String,
    /// The obstacle, in terms of the rule language.
    pub hint: String,
}

/// The verdict of a [`Forecast`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum ForecastVerdict {
    /// The policy allows the call, and the record shows no other obstacle.
    Allow,
    /// The call would be rejected.
    Deny,
    /// The policy does not determine the outcome.
    Unknown,
}

/// A verdict other than `Allow`, with its reason and hint.
struct Obstacle {
    verdict: ForecastVerdict,
    reason: Code<Reason>,
    hint: String,
}

impl Obstacle {
    fn deny(reason: impl Into<Code<Reason>>, hint: String) -> Self {
        Self { verdict: ForecastVerdict::Deny, reason: reason.into(), hint }
    }

    fn unknown(reason: impl Into<Code<Reason>>, hint: String) -> Self {
        Self { verdict: ForecastVerdict::Unknown, reason: reason.into(), hint }
    }
}

/// Predicts the outcome of `input` under `policy`, given the audit `record` of an earlier attempt.
pub fn forecast(policy: &Policy, input: &Input, record: &NetworkRecord) -> Forecast {
    let dialed_port = if record.upgraded { Some(transport::HTTP_PORT) } else { input.dest_port() };
    let input = &transport::repeated_input(policy.data(), input, record);
    let is_upgraded = input.dest_port() != dialed_port;

    let explanation = super::explain(policy, input);
    let decision = &explanation.decision;
    let is_tunnel = input.direction() == Direction::Egress && input.phase() == Phase::Opaque;
    let obstacle = match decision.reason {
        DecisionReason::NeedsOpaqueGrant if is_tunnel => match tunnel_obstacle(policy, input, is_upgraded) {
            denial @ Some(Obstacle { verdict: ForecastVerdict::Deny, .. }) => denial,
            other => recorded_obstacle(policy, input, decision, record).or(other),
        },
        DecisionReason::NeedsMcpMessage => recorded_obstacle(policy, input, decision, record)
            .or_else(|| Some(Obstacle::unknown(Reason::Connect, "each MCP message is decided separately".to_owned()))),
        reason if !decision.allow => Some(Obstacle::deny(Reason::from(reason), explanation.hint.clone())),
        _ if lacks_target(policy, input, decision) => {
            let hint = "the bundle's Rego allows the call, but its rule_id names no rule for this destination";
            Some(Obstacle::deny(Reason::NoGrant, hint.to_owned()))
        }
        _ => tls_obstacle(policy, input, record).or_else(|| recorded_obstacle(policy, input, decision, record)),
    };

    let rule = decision.rule_id.to_string();
    if let Some(Obstacle { verdict, reason, hint }) = obstacle {
        return Forecast { verdict, reason, rule, hint };
    }

    let verdict = ForecastVerdict::Allow;
    if decision.allow {
        Forecast { verdict, reason: Code::Known(decision.reason.into()), rule, hint: explanation.hint }
    } else {
        Forecast { verdict, reason: Reason::Connect.into(), rule, hint: String::new() }
    }
}

/// Returns whether the supervisor cannot dial for an allowed call, because it takes the destination from a rule.
fn lacks_target(policy: &Policy, input: &Input, decision: &Decision) -> bool {
    let dials = input.dest_port().is_some() && input.phase() != Phase::Connect;
    policy.has_custom_rego() && dials && transport::dial_target(policy.data(), input, decision).is_none()
}

/// Judges a tunnel to a destination that has only rules with an `http` block. The supervisor opens it and inspects it.
fn tunnel_obstacle(policy: &Policy, input: &Input, is_upgraded: bool) -> Option<Obstacle> {
    let connect = super::explain(policy, &input.connect());
    if !connect.decision.allow {
        return Some(Obstacle::deny(Reason::from(connect.decision.reason), connect.hint));
    }

    let is_https = |target: &EgressTarget| matches!(target, EgressTarget::External { tls: UpstreamTls::Originate, .. });
    if targets(policy, input).any(is_https) && !intercepts(policy, input) && !is_upgraded {
        return Some(Obstacle::deny(Reason::NeedsOpaqueGrant, tls_hint(policy.data(), input)));
    }

    let rules = reference::candidates(policy.data(), input);
    let allows_all = rules
        .iter()
        .any(|rule| rule.mcp.is_none() && rule.methods.contains_key("*") && rule.prefix.iter().any(|path| path == "/"));
    let hint = "the connection is accepted, and each HTTP request in it is decided separately";
    (!allows_all || policy.has_custom_rego()).then(|| Obstacle::unknown(Reason::Connect, hint.to_owned()))
}

/// Checks that the policy accepts the app's TLS, if the app used it.
fn tls_obstacle(policy: &Policy, input: &Input, record: &NetworkRecord) -> Option<Obstacle> {
    let was_refused = record.reason == Reason::NeedsOpaqueGrant || record.reason == Reason::AppTlsToWorkload;
    if !was_refused && !record.intercepted {
        return None;
    }

    let opaque = super::explain(policy, &transport::app_tls_input(policy.data(), input));
    if opaque.decision.site_message.is_some() {
        return Some(Obstacle::deny(Reason::from(opaque.decision.reason), opaque.hint));
    }

    let is_opaque = opaque.decision.allow;
    if intercepts(policy, input) {
        return if was_refused && !is_opaque { tunnel_obstacle(policy, input, false) } else { None };
    }

    if is_http_port(policy, input) {
        let hint = "call the workload with http://, set its port's protocol to tcp, or use rules with an http block \
                    and `tls: intercept`";
        Some(Obstacle::deny(Reason::AppTlsToWorkload, hint.to_owned()))
    } else if is_opaque {
        None
    } else {
        Some(Obstacle::deny(Reason::NeedsOpaqueGrant, tls_hint(policy.data(), input)))
    }
}

/// Checks whether the cause of a recorded failure remains.
fn recorded_obstacle(policy: &Policy, input: &Input, decision: &Decision, record: &NetworkRecord) -> Option<Obstacle> {
    let NetworkRecord { reason, detail, .. } = record;
    let rule = &*decision.rule_id;
    let deny = |hint: String| Some(Obstacle::deny(reason.clone(), hint));
    let unknown = |hint: String| Some(Obstacle::unknown(reason.clone(), hint));
    let target = transport::dial_target(policy.data(), input, decision);

    // No rule is selected for a tunnel whose requests are inspected.
    let target = target.as_ref().or_else(|| targets(policy, input).next());
    let rule = if rule.is_empty() { "for this host" } else { rule };

    let (addresses, is_sni_optional) = match target {
        Some(EgressTarget::External { addresses, sni_optional, .. }) => (addresses.as_slice(), *sni_optional),
        _ => (&[][..], false),
    };

    let is_any_host = target.is_some_and(EgressTarget::is_any_host);
    let is_exact =
        matches!(target, Some(EgressTarget::External { host, .. }) if Some(host.as_str()) == input.dest_host());

    let has_failed = matches!(record.verdict.known(), Some(Verdict::Deny | Verdict::Error));
    match (reason.known(), record.detail_code(), record.dest_ip()) {
        (Some(Reason::TlsRequired), ..) => tls_required_hint(policy.data(), input, decision).and_then(deny),
        _ if !has_failed || reason.as_str().parse::<DecisionReason>().is_ok() => None,
        (Some(Reason::NoPolicy | Reason::PolicyRevoked | Reason::AppTlsToWorkload), ..) => None,
        (Some(Reason::AddressForbidden), Some(DetailCode::FakeIp), _)
        | (Some(Reason::NameForbidden), Some(DetailCode::ProxyAnyHost), _)
            if is_any_host =>
        {
            deny("a proxy or VPN hides the host's real address; add a rule that names the host".to_owned())
        }
        (Some(Reason::NameForbidden), Some(DetailCode::LoopbackName), _) if !is_exact => {
            deny("the name stands for the node itself; add a rule for exactly this name".to_owned())
        }
        (Some(Reason::NameForbidden), Some(DetailCode::ProxyAnyHost | DetailCode::LoopbackName), _) => None,
        (Some(Reason::AddressForbidden), Some(DetailCode::Private | DetailCode::FakeIp), Some(address))
            if addresses.iter().any(|net| net.contains(&address)) =>
        {
            None
        }
        (Some(Reason::AddressForbidden), Some(DetailCode::FakeIp), _) => unknown(format!(
            "the name resolved into 198.18.0.0/15, which needs `[resolver] fake_ip`, or `addresses` in rule {rule}"
        )),
        (Some(Reason::AddressForbidden), Some(DetailCode::Private), Some(address)) if is_any_host => deny(format!(
            "the name resolved to the private address {address}; if that is expected, allow the call in a rule that \
             names the host and has `addresses: [{}]`",
            ipnet::IpNet::from(address)
        )),
        (Some(Reason::AddressForbidden), Some(DetailCode::Private), Some(address)) => deny(format!(
            "the name resolved to the private address {address}; if that is expected, add `addresses: [{}]` to `to` \
             in rule {rule}",
            ipnet::IpNet::from(address)
        )),
        (Some(Reason::AddressForbidden), Some(DetailCode::NovaPod), _) => {
            deny("the address is a workload's, which only a rule for that workload and port reaches".to_owned())
        }
        (Some(Reason::AddressForbidden), ..) => {
            deny(format!("the address is of a kind that no rule can allow ({detail}); check the name's DNS records"))
        }
        (Some(Reason::SniMismatch), Some(DetailCode::NoName), _) if is_sni_optional => None,
        (Some(Reason::SniMismatch), Some(DetailCode::NoName), _) => {
            deny(format!("the app sends no SNI; add `sni: optional` to rule {rule}"))
        }
        (Some(Reason::TlsDowngrade), ..) if target.is_some_and(EgressTarget::originates_tls) => None,
        (Some(Reason::TlsDowngrade), ..) => {
            deny(format!("rule {rule} would forward HTTPS without TLS; use `tls: intercept`"))
        }
        (Some(Reason::CredentialNotGranted), Some(DetailCode::Placeholder | DetailCode::PlaceholderRule), _)
            if decision.credential.is_empty() =>
        {
            deny(format!(
                "the request has a placeholder, but rule {rule} injects no credential; add `credential` to the rule, or \
             stop the app from sending the placeholder to this host"
            ))
        }
        (Some(Reason::CredentialNotGranted), Some(DetailCode::PlaceholderRule), _) => None,
        (Some(Reason::CredentialNotGranted), Some(DetailCode::Placeholder), _) => unknown(format!(
            "rule {rule} replaces only the placeholder of {}, and only in the `header` and `parameter` that its \
             declaration lists",
            decision.credential
        )),
        _ => {
            let cause = record.reason_with_detail();
            unknown(format!("the policy permits the call, but the attempt ended with {cause}, which may recur"))
        }
    }
}
