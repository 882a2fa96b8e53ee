//! Predicts whether a recorded call would succeed now. The policy's verdict is not enough, because later stages also
//! reject calls: TLS handling, the SSRF guard, credential injection and the upstream itself.

use std::net::IpAddr;

use serde::Serialize;
use serde_json::Value;

use super::hints::{TLS_HINT, intercepts, is_http_port, targets};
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
    pub reason: String,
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
type Obstacle<'a> = (ForecastVerdict, &'a str, String);

/// Predicts the outcome of `input` under `policy`, given the audit `record` of an earlier attempt.
pub fn forecast(policy: &Policy, input: &Input, record: &Value) -> Forecast {
    let explanation = super::explain(policy, input);
    let decision = &explanation.decision;
    let obstacle = match decision.reason {
        DecisionReason::NeedsOpaqueGrant => match tunnel_obstacle(policy, input) {
            denial @ Some((ForecastVerdict::Deny, ..)) => denial,
            other => recorded_obstacle(policy, input, decision, record).or(other),
        },
        DecisionReason::NeedsMcpMessage => recorded_obstacle(policy, input, decision, record).or_else(|| {
            Some((ForecastVerdict::Unknown, "connect", "each MCP message is decided separately".to_owned()))
        }),
        reason if !decision.allow => Some((ForecastVerdict::Deny, reason.as_str(), explanation.hint.clone())),
        _ => tls_obstacle(policy, input, record).or_else(|| recorded_obstacle(policy, input, decision, record)),
    };

    let (verdict, reason, hint) = obstacle.unwrap_or_else(|| match decision.allow {
        true => (ForecastVerdict::Allow, decision.reason.as_str(), explanation.hint.clone()),
        false => (ForecastVerdict::Allow, "connect", String::new()),
    });
    Forecast { verdict, reason: reason.to_owned(), rule: decision.rule_id.to_string(), hint }
}

/// Judges a tunnel to a destination that has only rules with an `http` block. The supervisor opens it and inspects it.
fn tunnel_obstacle(policy: &Policy, input: &Input) -> Option<Obstacle<'static>> {
    let is_https = |target: &EgressTarget| matches!(target, EgressTarget::External { tls: UpstreamTls::Originate, .. });
    if targets(policy, input).any(is_https) && !intercepts(policy, input) {
        return Some((ForecastVerdict::Deny, "needs_opaque_grant", TLS_HINT.to_owned()));
    }

    let rules = reference::candidates(policy.data(), input);
    let allows_all = rules
        .iter()
        .any(|rule| rule.mcp.is_none() && rule.methods.contains_key("*") && rule.prefix.iter().any(|path| path == "/"));
    let hint = "the connection is accepted, and each HTTP request in it is decided separately";
    (!allows_all).then(|| (ForecastVerdict::Unknown, "connect", hint.to_owned()))
}

/// Checks that the policy accepts the app's TLS, if the app used it.
fn tls_obstacle(policy: &Policy, input: &Input, record: &Value) -> Option<Obstacle<'static>> {
    let was_refused = record["reason"] == "needs_opaque_grant" || record["reason"] == "app_tls_to_workload";
    if !was_refused && record["intercepted"] != true {
        return None;
    }

    let opaque = input.opaque();
    let is_opaque = reference::decide(policy.data(), &opaque).allow;
    if intercepts(policy, input) {
        return if was_refused && !is_opaque { tunnel_obstacle(policy, input) } else { None };
    }

    if is_http_port(policy, input) {
        let hint = "call the workload with http://, set its port's protocol to tcp, or use rules with an http block \
                    and `tls: intercept`";
        Some((ForecastVerdict::Deny, "app_tls_to_workload", hint.to_owned()))
    } else if is_opaque {
        None
    } else {
        Some((ForecastVerdict::Deny, "needs_opaque_grant", TLS_HINT.to_owned()))
    }
}

/// Checks whether the cause of a recorded failure remains.
fn recorded_obstacle<'a>(
    policy: &Policy,
    input: &Input,
    decision: &Decision,
    record: &'a Value,
) -> Option<Obstacle<'a>> {
    let text = |field: &str| record[field].as_str().unwrap_or_default();
    let reason = text("reason");
    let detail = text("detail");
    let rule = &*decision.rule_id;
    let deny = |hint: String| Some((ForecastVerdict::Deny, reason, hint));
    let unknown = |hint: String| Some((ForecastVerdict::Unknown, reason, hint));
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

    match (reason, detail, recorded_address(record)) {
        _ if !matches!(text("verdict"), "deny" | "error") || reason.parse::<DecisionReason>().is_ok() => None,
        ("no_policy" | "policy_revoked" | "app_tls_to_workload", ..) => None,
        ("address_forbidden", "fake_ip", _) | ("name_forbidden", "proxy_any_host", _) if is_any_host => {
            deny("a proxy or VPN hides the host's real address; add a rule that names the host".to_owned())
        }
        ("name_forbidden", "loopback_name", _) if !is_exact => {
            deny("the name stands for the node itself; add a rule for exactly this name".to_owned())
        }
        ("name_forbidden", "proxy_any_host" | "loopback_name", _) => None,
        ("address_forbidden", "private" | "fake_ip", Some(address))
            if addresses.iter().any(|net| net.contains(&address)) =>
        {
            None
        }
        ("address_forbidden", "fake_ip", _) => unknown(format!(
            "the name resolved into 198.18.0.0/15, which needs `[resolver] fake_ip`, or `addresses` in rule {rule}"
        )),
        ("address_forbidden", "private", Some(address)) if is_any_host => deny(format!(
            "the name resolved to the private address {address}; if that is expected, allow the call in a rule that \
             names the host and has `addresses: [{}]`",
            ipnet::IpNet::from(address)
        )),
        ("address_forbidden", "private", Some(address)) => deny(format!(
            "the name resolved to the private address {address}; if that is expected, add `addresses: [{}]` to `to` \
             in rule {rule}",
            ipnet::IpNet::from(address)
        )),
        ("address_forbidden", ..) => {
            deny(format!("the address is of a kind that no rule can allow ({detail}); check the name's DNS records"))
        }
        ("sni_mismatch", "no_name", _) if is_sni_optional => None,
        ("sni_mismatch", "no_name", _) => deny(format!("the app sends no SNI; add `sni: optional` to rule {rule}")),
        ("tls_downgrade", ..) if target.is_some_and(EgressTarget::originates_tls) => None,
        ("tls_downgrade", ..) => deny(format!("rule {rule} would forward HTTPS without TLS; use `tls: intercept`")),
        ("credential_not_granted", "placeholder" | "placeholder_rule", _) if decision.credential.is_empty() => {
            deny(format!(
                "the request has a placeholder, but rule {rule} injects no credential; add `credential` to the rule, or \
             stop the app from sending the placeholder to this host"
            ))
        }
        ("credential_not_granted", "placeholder_rule", _) => None,
        ("credential_not_granted", "placeholder", _) => unknown(format!(
            "rule {rule} replaces only the placeholder of {}, and only in the `header` and `parameter` that its \
             declaration lists",
            decision.credential
        )),
        _ => {
            let cause = if detail.is_empty() { reason.to_owned() } else { format!("{reason} ({detail})") };
            unknown(format!("the policy permits the call, but the attempt ended with {cause}, which may recur"))
        }
    }
}

/// Returns the IP address in a record's `dest_addr`, which may include a port.
pub fn recorded_address(record: &Value) -> Option<IpAddr> {
    let text = record["dest_addr"].as_str()?;
    text.parse().ok().or_else(|| text.parse().ok().map(|address: std::net::SocketAddr| address.ip()))
}
