//! Hints that depend on the other rules for the same destination.

use nova_audit::Phase;

use crate::condition::RuleEntry;
use crate::data::{AUDIT_RULE, EgressTarget, NodeData, UpstreamTls};
use crate::decision::{Decision, DecisionReason};
use crate::engine::Policy;
use crate::input::{Input, McpMessage};
use crate::reference;
use crate::transport::{self, HTTP_PORT, HTTPS_PORT, PlaintextHandling, TunnelRules};

/// Advice for an app whose TLS is refused because all rules of the pair inspect requests.
const TLS_HINT: &str = "if the app calls https://, set `tls: intercept` on the rules for this pair, which \
    keeps their methods and paths in force; only a protocol other than HTTP needs a rule without an http block";
const INTERCEPT_SETTING: &str = "`tls: intercept`";

/// Returns the TCP targets of all rules for the input's destination.
pub(crate) fn targets<'a>(policy: &'a Policy, input: &'a Input) -> impl Iterator<Item = &'a EgressTarget> {
    let destination = if input.is_udp() { None } else { input.host().zip(input.dest_port()) };
    destination
        .into_iter()
        .flat_map(|(host, port)| policy.egress_targets(input.subject(), host, port))
        .map(|(_, target)| target)
}

pub(crate) fn intercepts(policy: &Policy, input: &Input) -> bool {
    TunnelRules::new(policy.data(), input).intercepts()
}

/// Returns whether the destination is a workload's `http` or `grpc` port, which cannot carry the app's own TLS.
pub(crate) fn is_http_port(policy: &Policy, input: &Input) -> bool {
    let is_workload = targets(policy, input).any(|target| matches!(target, EgressTarget::Workload { .. }));
    is_workload && !targets(policy, input).any(EgressTarget::is_opaque_port)
}

/// Returns advice for an app whose own TLS no rule of the pair accepts.
pub(super) fn tls_hint(data: &NodeData, input: &Input) -> String {
    let rules = reference::candidates(data, input);
    match rules.into_iter().find(|rule| rule.is_tcp_certificate_rule()) {
        Some(rule) => plaintext_hint(rule),
        None => TLS_HINT.to_owned(),
    }
}

fn plaintext_hint(rule: &RuleEntry) -> String {
    format!("rule {} adds TLS with a client certificate, so the app must send plaintext", rule.id)
}

/// Names a rule for the destination that adds TLS and is not in force.
pub(super) fn inactive_rule_hint(data: &NodeData, input: &Input) -> Option<String> {
    let port = input.dest_port().filter(|_| !input.is_udp())?;
    let rule = data.inactive_tls_rules(input.subject(), input.host()?).find(|rule| rule.port == port)?;

    Some(format!(
        "rule {} adds TLS for this host but is not in force: check its credential, its CA and its approval",
        rule.id
    ))
}

/// Says why the rules for port 80 do not apply, if there are any and the calls for them come to the port of `input`.
pub(super) fn upgrade_hint(data: &NodeData, input: &Input) -> Option<String> {
    let host = input.host().filter(|_| input.dest_port() == Some(HTTPS_PORT) && !input.is_udp())?;
    let plain = Input::egress_connect(input.subject(), host, HTTP_PORT);
    let hidden = *reference::candidates(data, &plain).first()?;

    let is_upgraded = transport::choose_port(data, input.subject(), host, HTTP_PORT, |_| None) == HTTPS_PORT;
    is_upgraded.then(|| {
        format!("a rule adds TLS for this host, so calls to port 80 go to port 443, and not to rule {}", hidden.id)
    })
}

/// Returns advice for a call that `decision` allows only inside the app's own TLS.
pub(crate) fn tls_required_hint(data: &NodeData, input: &Input, decision: &Decision) -> Option<String> {
    let target = transport::dial_target(data, input, decision)?;
    let rule = match &*decision.rule_id {
        AUDIT_RULE => "audit mode".to_owned(),
        id => format!("rule {id}"),
    };

    match transport::plaintext_handling(data, input, &target) {
        PlaintextHandling::Forward | PlaintextHandling::WouldDeny => None,
        PlaintextHandling::AddTls if input.phase() == Phase::Request => None,
        PlaintextHandling::AddTls => Some(format!(
            "{rule} carries only the app's own TLS, because another rule adds TLS for this host and port; to send \
             plaintext as it is, allow it in a rule with `tls: none`"
        )),
        PlaintextHandling::Deny => Some(format!(
            "{rule} carries only the app's own TLS; for SSH, a database or plain HTTP, name the host in a rule, or \
             set `tls: none`"
        )),
    }
}

/// Returns advice for a request that the tool rules of its destination deny.
pub(super) fn mcp_hint(input: &Input) -> String {
    match (input.mcp_tool(), input.mcp_method()) {
        (Some(tool), _) => format!("a rule for this pair and path must list {tool:?} in `mcp.tools`"),
        (None, None | Some(McpMessage::UNPARSED)) => {
            "a body that is no MCP message needs a rule without `mcp`".to_owned()
        }
        (None, Some(method)) => format!("a rule for this pair and path must list {method:?} in `mcp.methods`"),
    }
}

/// Returns caveats for a call to an external host. Rules do not inherit from each other, so one that is added for
/// another path can lack settings that the call needs.
pub(super) fn caveats(policy: &Policy, input: &Input, candidates: &[&RuleEntry], decision: &Decision) -> Vec<String> {
    let Some((host, port)) = input.host().zip(input.dest_port()) else { return Vec::new() };
    let deciding = candidates.iter().find(|rule| *rule.id == *decision.rule_id);
    if input.method().is_none() {
        let presenting = deciding.copied().filter(|rule| rule.is_tcp_certificate_rule());
        return Vec::from_iter(presenting.map(plaintext_hint));
    }

    let target_of = |rule: &RuleEntry| policy.egress_target(input.subject(), &rule.id, host, port);
    let mut own = deciding.map(|rule| settings(rule, target_of(rule), true)).unwrap_or_default();
    if deciding.is_some() {
        // Interception belongs to the tunnel, so a request that is allowed does not miss it.
        own.push(INTERCEPT_SETTING.to_owned());
    }

    // A rule with its own credential lacks no other.
    let has_credential = deciding.is_some_and(|rule| !rule.credential.is_empty());
    let mut caveats = Vec::new();

    let missing = candidates.iter().find_map(|rule| {
        let mut settings = settings(rule, target_of(rule), !has_credential);
        settings.retain(|setting| !own.contains(setting));
        (!settings.is_empty()).then(|| (&rule.id, settings.join(", ")))
    });

    match (missing, deciding) {
        (Some((other, settings)), Some(rule)) => {
            caveats.push(format!("rule {} lacks {settings}, which rule {other} has for this host", rule.id));
        }
        (Some((other, settings)), None) if decision.reason == DecisionReason::L7Mismatch => {
            caveats.push(format!("add it to rule {other}, or repeat that rule's {settings} in a new one"));
        }
        _ => {}
    }

    let target = deciding.and_then(|rule| if rule.l4 { None } else { target_of(rule) });
    if matches!(target, Some(EgressTarget::External { tls: UpstreamTls::Originate, .. })) && !intercepts(policy, input)
    {
        caveats.push("the app must call http://; for https://, set `tls: intercept`".to_owned());
    }

    caveats
}

/// Lists the keys of a rule that a request to its host may depend on.
fn settings(rule: &RuleEntry, target: Option<&EgressTarget>, with_credential: bool) -> Vec<String> {
    let Some(EgressTarget::External { addresses, ca, spiffe_id, intercept, additional_credentials, .. }) = target
    else {
        return Vec::new();
    };
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let additional = additional_credentials.join(", ");

    let settings = [
        (with_credential && !rule.credential.is_empty()).then(|| format!("`credential: {}`", rule.credential)),
        (!additional.is_empty()).then(|| format!("`additional_credentials: [{additional}]`")),
        (!addresses.is_empty()).then(|| format!("`addresses: [{}]`", addresses.join(", "))),
        ca.as_ref().map(|ca| format!("`ca: {ca}`")),
        spiffe_id.as_ref().map(|id| format!("`spiffe_id: {id}`")),
        intercept.then(|| INTERCEPT_SETTING.to_owned()),
    ];
    settings.into_iter().flatten().collect()
}
