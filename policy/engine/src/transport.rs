//! Chooses how a call travels when several rules apply to its destination. Nothing here allows a call.
//!
//! An app may send plaintext and rely on a rule to add TLS. So the port ([`choose_port`]) and the use of TLS
//! ([`plaintext_handling`]) depend on the caller's rules for the host, and never on the request. A rule that adds TLS
//! counts even if a ceiling forbids it or it is not in force.

use std::cmp::Reverse;

use nova_audit::NetworkRecord;
use nova_model::host::{Host, HostKind};

use crate::data::{ANY_HOST, AUDIT_RULE, AppCredentials, EgressTarget, NodeData, RuleEntry, Specificity, UpstreamTls};
use crate::decision::Decision;
use crate::input::{FilteredContent, Input};
use crate::reference;

/// The port of an `http://` URL that names none (RFC 9110, section 4.2.1).
pub const HTTP_PORT: u16 = 80;
/// The port of an `https://` URL that names none (RFC 9110, section 4.2.2).
pub const HTTPS_PORT: u16 = 443;

/// The rules that compete for a tunnel, whose handling is chosen before any of its requests is known.
pub struct TunnelRules<'d> {
    rules: Vec<TunnelRule<'d>>,
    /// The target that the tenant's audit mode offers, if there is no rule.
    audit_target: Option<EgressTarget>,
}

struct TunnelRule<'d> {
    entry: &'d RuleEntry,
    target: &'d EgressTarget,
}

/// The treatment of an app's plaintext under a target that does not add TLS by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlaintextHandling {
    /// It leaves as it is.
    Forward,
    /// It leaves as it is, but only because the tenant is in audit mode.
    WouldDeny,
    /// Another rule adds TLS for this host and port. A request gets TLS too, and a tunnel must carry the app's own.
    AddTls,
    /// A request is denied, and a tunnel must carry the app's own TLS.
    Deny,
}

impl PlaintextHandling {
    /// Returns whether plaintext leaves as it is.
    pub fn forwards(self) -> bool {
        matches!(self, Self::Forward | Self::WouldDeny)
    }
}

impl<'d> TunnelRules<'d> {
    /// Finds the rules for the destination of `input`. There are none beyond a ceiling.
    pub fn new(data: &'d NodeData, input: &Input) -> Self {
        if data.exceeded_ceiling(input).is_some() {
            return Self { rules: Vec::new(), audit_target: None };
        }

        // The rules for one host stay in rank order, so that a tunnel and a request prefer the same one.
        let mut rules: Vec<_> = rules_for(data, input).collect();
        rules.sort_by_key(|rule| Reverse(rule.target.specificity()));

        let audit_target = if rules.is_empty() { data.audit_target(input) } else { None };
        Self { rules, audit_target }
    }

    /// Returns whether no rule can allow the tunnel.
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Returns whether the destination is a workload.
    pub fn leads_to_workload(&self) -> bool {
        let mut targets = self.rules.iter().map(|rule| rule.target).chain(&self.audit_target);
        targets.any(is_workload)
    }

    /// Returns whether the tunnel's requests are authorized one by one, even if some rule allows opaque bytes.
    ///
    /// Audit mode also inspects a workload's HTTP port, so that its requests are logged, and so that the tunnel
    /// survives the rules which are written for them.
    pub fn inspects(&self) -> bool {
        let Some(first) = self.rules.first() else { return self.audit_target.as_ref().is_some_and(is_http_port) };

        // The callee's supervisor authorizes the requests of an opaque tunnel to a workload.
        let is_left_to_callee = self.rules.iter().any(|rule| rule.entry.l4 && is_workload(rule.target));
        (!first.entry.l4 && !is_left_to_callee) || self.intercepts()
    }

    /// Returns whether the supervisor terminates the app's TLS.
    pub fn intercepts(&self) -> bool {
        let mut rules = self.rules.iter().filter(|rule| !rule.entry.is_tcp_certificate_rule());

        // Passthrough must not take a credential from the requests that have one.
        let has_credential = rules.clone().any(|rule| !rule.entry.credential.is_empty());
        let deciding = rules.find(|rule| rule.target.intercepts() || (rule.passes_tls() && !has_credential));
        deciding.is_some_and(|rule| rule.target.intercepts())
    }
}

impl TunnelRule<'_> {
    /// Returns whether the rule forwards the app's TLS unread. A workload's HTTP port accepts none.
    fn passes_tls(&self) -> bool {
        self.entry.l4 && !is_http_port(self.target)
    }
}

/// Returns the port to which a TCP call of `source` to `host` and `port` goes: 443 instead of 80, or else `port`.
///
/// Every way of calling asks here. `route` returns the host and port that the policy evaluates instead of `host` and
/// the given port, if a Service has that name or address.
pub fn choose_port(
    data: &NodeData,
    source: &str,
    host: &Host,
    port: u16,
    route: impl Fn(u16) -> Option<(Host, u16)>,
) -> u16 {
    if port != HTTP_PORT {
        return port;
    }

    let input_for = |port| match route(port) {
        Some((host, port)) => Input::egress_connect(source, &host, port),
        None => Input::egress_connect(source, host, port),
    };

    let is_upgraded = match tls_specificity(data, &input_for(HTTPS_PORT)) {
        Some(secure) => !overrides_upgrade(data, &input_for(HTTP_PORT), secure),
        // The ports of a Service may lead to different servers.
        None => workload_defaults_to_443(data, source, host) && route(HTTP_PORT).is_none(),
    };
    if is_upgraded { HTTPS_PORT } else { HTTP_PORT }
}

/// Returns the input that `data` would give the call of `record` now, whose input was `input`. Only the port can differ.
pub fn repeated_input(data: &NodeData, input: &Input, record: &NetworkRecord) -> Input {
    let Some((host, port)) = input.host().zip(input.dest_port()) else { return input.clone() };

    let is_routed_workload = !record.dest_service.is_empty() && matches!(host.kind(), HostKind::Workload { .. });
    if input.is_udp() || is_routed_workload {
        return input.clone();
    }

    let dialed_port = if record.upgraded { HTTP_PORT } else { port };
    input.clone().with_dest_port(choose_port(data, input.subject(), host, dialed_port, |_| None))
}

/// Returns the treatment of the app's plaintext in the call `input`, whose [`dial_target`] is `target`.
pub fn plaintext_handling(data: &NodeData, input: &Input, target: &EgressTarget) -> PlaintextHandling {
    let Some((host, port)) = input.host().zip(input.dest_port()) else { return PlaintextHandling::Forward };
    if target.originates_tls() || target.is_udp() {
        return PlaintextHandling::Forward;
    }

    // Such a call was decided before the host got its rule for port 443.
    if choose_port(data, input.subject(), host, port, |_| None) != port {
        return PlaintextHandling::Deny;
    }

    // A tunnel is dialed before its first bytes are known, so any of its rules may consent to them.
    let tunnels: Vec<_> = rules_for(data, input).filter(|rule| rule.entry.l4).map(|rule| rule.target).collect();
    let has_tls_none =
        has_tls(target, UpstreamTls::None) || tunnels.iter().any(|own| has_tls(own, UpstreamTls::Optional));
    if has_tls_none {
        return PlaintextHandling::Forward;
    }

    if tls_specificity(data, input).is_some() {
        return PlaintextHandling::AddTls;
    }

    // A rule for a range has no `tls` key, so it carries plaintext with or without an `http` block.
    let is_range = matches!(target, EgressTarget::Cidr { .. });
    let is_named = is_range || tunnels.iter().any(|own| own.specificity() == Specificity::Exact);
    let is_audited = port != HTTPS_PORT && data.is_open_in_audit_mode(input);
    if port == HTTP_PORT || is_named || (is_audited && tunnels.is_empty()) {
        PlaintextHandling::Forward
    } else if is_audited {
        PlaintextHandling::WouldDeny
    } else {
        PlaintextHandling::Deny
    }
}

/// Returns the most specific host for which a rule adds TLS at the destination of `input`.
fn tls_specificity(data: &NodeData, input: &Input) -> Option<Specificity> {
    let inactive = data.inactive_tls_rules(input.subject(), input.host()?);
    let inactive = inactive.filter(|rule| Some(rule.port) == input.dest_port());
    let mut best = inactive.map(|rule| Specificity::new(&rule.host)).max();

    for rule in rules_for(data, input).filter(|rule| has_tls(rule.target, UpstreamTls::Originate)) {
        best = best.max(Some(rule.target.specificity()));
        if best == Some(Specificity::Exact) {
            break;
        }
    }

    best
}

/// Returns whether a rule keeps the call `plain` on port 80, although one for the host `secure` adds TLS on port 443.
///
/// `"*"` names no host, so it gets only the calls for which port 80 has no rule.
fn overrides_upgrade(data: &NodeData, plain: &Input, secure: Specificity) -> bool {
    let mut targets = rules_for(data, plain).map(|rule| rule.target);
    targets.any(|target| secure == Specificity::ANY_HOST || target.specificity() > secure || is_workload(target))
}

/// Returns whether `host` is a workload for which `source` has rules on the HTTP port 443, and no access to port 80.
fn workload_defaults_to_443(data: &NodeData, source: &str, host: &Host) -> bool {
    let input_for = |port| Input::egress_connect(source, host, port);

    rules_for(data, &input_for(HTTPS_PORT)).any(|rule| is_http_port(rule.target))
        && rules_for(data, &input_for(HTTP_PORT)).next().is_none()
        && !data.audits_declared_port(source, host, HTTP_PORT)
}

/// Returns the rules for the destination of `input` in rank order, whatever the ceilings allow.
fn rules_for<'d>(data: &'d NodeData, input: &Input) -> impl Iterator<Item = TunnelRule<'d>> {
    let entries = reference::candidates(data, input).into_iter();
    entries.filter_map(move |entry| Some(TunnelRule { entry, target: rule_target(data, input, &entry.id)? }))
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

fn rule_target<'d>(data: &'d NodeData, input: &Input, rule_id: &str) -> Option<&'d EgressTarget> {
    data.target(input.subject(), rule_id, input.host()?, input.dest_port()?)
}

fn has_tls(target: &EgressTarget, mode: UpstreamTls) -> bool {
    matches!(target, EgressTarget::External { tls, .. } if *tls == mode)
}

fn is_workload(target: &EgressTarget) -> bool {
    matches!(target, EgressTarget::Workload { .. })
}

fn is_http_port(target: &EgressTarget) -> bool {
    is_workload(target) && !target.is_opaque_port()
}
