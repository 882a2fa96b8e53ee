//! Chooses how a call travels when several rules apply to its destination. Nothing here allows a call.

use std::cmp::Reverse;

use nova_model::host::{Host, HostKind};

use crate::data::{ANY_HOST, AUDIT_RULE, AppCredentials, EgressTarget, NodeData, RuleEntry, Specificity, UpstreamTls};
use crate::decision::{Decision, DecisionReason};
use crate::input::{FilteredContent, Input};
use crate::method_guard::INVALID_OVERRIDE;
use crate::path::{Ambiguity, INVALID_PATH};
use crate::reference;

/// The rules that compete for a tunnel, whose handling is chosen before any of its requests is known.
pub struct TunnelRules<'d>(Vec<TunnelRule<'d>>);

struct TunnelRule<'d> {
    entry: &'d RuleEntry,
    target: &'d EgressTarget,
}

/// The strength of one port's claim to a request that names no port, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortClaim {
    /// No rule applies to the port.
    None,
    /// The port has rules, which deny the request.
    Denied,
    /// Only audit mode allows the request.
    Audited(Specificity),
    /// A rule allows the request.
    Allowed(Specificity),
}

impl<'d> TunnelRules<'d> {
    /// Finds the rules for the destination of `input`. There are none beyond a ceiling.
    pub fn new(data: &'d NodeData, input: &Input) -> Self {
        if data.exceeded_ceiling(input).is_some() {
            return Self(Vec::new());
        }

        let mut rules = Vec::new();
        for entry in reference::candidates(data, input).into_iter().filter(|entry| !entry.disabled) {
            rules.extend(rule_target(data, input, &entry.id).map(|target| TunnelRule { entry, target }));
        }

        // The rules for one host stay in rank order, so that a tunnel and a request prefer the same one.
        rules.sort_by_key(|rule| Reverse(rule.target.specificity()));
        Self(rules)
    }

    /// Returns whether no rule can allow the tunnel.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the tunnel's requests are authorized one by one, even if some rule allows opaque bytes.
    pub fn inspects(&self) -> bool {
        self.0.first().is_some_and(|rule| !rule.entry.l4) || self.intercepts()
    }

    /// Returns whether the supervisor terminates the app's TLS.
    pub fn intercepts(&self) -> bool {
        let mut rules = self.0.iter().filter(|rule| !rule.entry.is_tcp_certificate_rule());

        // Passthrough must not take a credential from the requests that have one.
        let has_credential = rules.clone().any(|rule| !rule.entry.credential.is_empty());
        let deciding = rules.find(|rule| rule.target.intercepts() || (rule.passes_tls() && !has_credential));
        deciding.is_some_and(|rule| rule.target.intercepts())
    }

    /// Returns whether the supervisor adds TLS under some rule.
    pub fn adds_tls(&self) -> bool {
        self.0.iter().any(|rule| adds_tls(rule.target))
    }

    /// Returns whether these rules, which are for port 443, take over a tunnel to port 80, whose rules are `plain`.
    pub fn upgrades(&self, plain: &Self) -> bool {
        let Some(own) = self.0.iter().find(|rule| adds_tls(rule.target)) else { return false };
        plain.0.first().is_none_or(|other| other.target.specificity() < own.target.specificity())
    }
}

impl TunnelRule<'_> {
    /// Returns whether the rule forwards the app's TLS unread. A workload's HTTP port accepts none.
    fn passes_tls(&self) -> bool {
        self.entry.l4 && (self.target.is_opaque_port() || !matches!(self.target, EgressTarget::Workload { .. }))
    }
}

impl PortClaim {
    /// Returns the claim of port 80, given the `decision` for the request `input` on it.
    pub fn of_http(data: &NodeData, input: &Input, decision: &Decision) -> Self {
        let decision = &before_site_modules(data, input, decision);
        let target = rule_target(data, input, &decision.rule_id);
        let specificity = target.map_or(Specificity::Wildcard(0), EgressTarget::specificity);

        match decision.reason {
            DecisionReason::Rule => Self::Allowed(specificity),
            DecisionReason::NeedsMcpMessage => Self::Allowed(Specificity::Exact),
            DecisionReason::WouldDeny => Self::Audited(specificity),
            DecisionReason::NoGrant | DecisionReason::Ceiling => Self::None,
            _ => Self::Denied,
        }
    }

    /// Returns the claim of port 443, which gets the request if its claim is the stronger one. It can allow the request
    /// only if one of its rules adds TLS.
    pub fn of_https(data: &NodeData, input: &Input, decision: &Decision) -> Self {
        let decision = &before_site_modules(data, input, decision);
        if decision.allow && !TunnelRules::new(data, input).adds_tls() {
            return Self::None;
        }
        if decision.reason == DecisionReason::Ceiling && !reference::candidates(data, input).is_empty() {
            return Self::Denied;
        }

        // A request must not lose its TLS only because a rule for port 80 does not check its target or override.
        let claim = Self::of_http(data, input, decision);
        if is_ambiguous(input) {
            let rules = TunnelRules::new(data, input);
            if let Some(rule) = rules.0.iter().find(|rule| adds_tls(rule.target)) {
                return claim.max(Self::Allowed(rule.target.specificity()));
            }
        }

        claim
    }
}

/// Returns whether servers may disagree on the path or the method of the request `input`.
fn is_ambiguous(input: &Input) -> bool {
    let path = input.path().unwrap_or_default();
    path == INVALID_PATH
        || Ambiguity::all_in(path).next().is_some()
        || input.method_override() == Some(INVALID_OVERRIDE)
}

/// Returns whether `host` is a workload for which `source` has rules on the HTTP port 443, and none on port 80. A fixed
/// dependency on port 80 then leads to port 443, like a URL without a port.
pub fn workload_defaults_to_443(data: &NodeData, source: &str, host: &Host) -> bool {
    let rules_for = |port| TunnelRules::new(data, &Input::egress_connect(source, host, port));
    let is_http = |target: &EgressTarget| matches!(target, EgressTarget::Workload { .. }) && !target.is_opaque_port();

    rules_for(80).is_empty() && rules_for(443).0.iter().any(|rule| is_http(rule.target))
}

/// Returns the opaque input that decides a stream to the destination of `input` in which the app starts TLS.
pub fn app_tls_input(data: &NodeData, input: &Input) -> Input {
    let opaque = input.opaque();
    let is_refused = reference::candidates(data, &opaque).into_iter().any(RuleEntry::is_tcp_certificate_rule);
    if is_refused { opaque.carrying(FilteredContent::AppTls) } else { opaque }
}

/// Returns the destination and the settings that `decision` gives the egress call `input`.
pub fn dial_target(data: &NodeData, input: &Input, decision: &Decision) -> Option<EgressTarget> {
    if &*decision.rule_id == AUDIT_RULE {
        return data.audit_target(input);
    }

    let mut target = rule_target(data, input, &decision.rule_id)?.clone();

    // A tenant's audit mode borrows a rule's TLS settings and proxy, but not its filters and credentials, nor its
    // consent to private and hidden addresses. Those of a Service are open to audit mode anyway.
    if decision.would_deny
        && let EgressTarget::External {
            host, addresses, app_credentials, additional_credentials, deny_get_body, ..
        } = &mut target
        && !reference::is_allowed_by_rules(data, input)
    {
        *app_credentials = AppCredentials::Allow;
        *deny_get_body = false;
        additional_credentials.clear();

        if !matches!(input.host()?.kind(), HostKind::Service { .. }) {
            ANY_HOST.clone_into(host);
            addresses.clear();
        }
    }

    Some(target)
}

/// A site module must not choose the port, or denying a request on 443 could send it to port 80 without TLS.
fn before_site_modules(data: &NodeData, input: &Input, decision: &Decision) -> Decision {
    if decision.site_message.is_none() { decision.clone() } else { reference::decide(data, input) }
}

fn rule_target<'d>(data: &'d NodeData, input: &Input, rule_id: &str) -> Option<&'d EgressTarget> {
    data.target(input.subject(), rule_id, input.host()?, input.dest_port()?)
}

fn adds_tls(target: &EgressTarget) -> bool {
    matches!(target, EgressTarget::External { tls: UpstreamTls::Originate, .. })
}
