//! Finds the risks of a new or changed rule by comparing it with the approved rules for the same pairs.
//!
//! Every request of the rule must already be allowed by a rule in force that certainly covers the same pairs. Rules
//! that merely overlap it, even retired ones, excuse nothing and only make the risks more specific.

use ipnet::IpNet;

use super::grant::Grant;
use super::risk::{Risk, RiskKind, Risks, join};
use super::scope;
use crate::rules::{Destination, HostPattern, PeerPattern, PeerTenant, PortPattern, Rule, Source, UriPattern};

/// Read-only methods. All others, including unknown ones, count as writes.
const READ_METHODS: [&str; 3] = ["GET", "HEAD", "OPTIONS"];

/// Returns the risks of `grant`. `related` are the rules that overlap it, of which `covering` are in force and cover it.
pub(super) fn risks(grant: &Grant, covering: &[&Grant], related: &[&Grant]) -> Risks {
    let mut covering = covering.to_vec();
    covering.retain(|other| grant.is_tool_rule() || !other.is_tool_rule());

    let risks = risks_beyond(grant, &covering, related);
    if !risks.is_empty() {
        return risks;
    }

    // The requests of one rule cannot be combined with the filters or the connection settings of another.
    let changes: Risks = covering.iter().flat_map(|other| grant.connection_changes(other)).collect();
    covering.retain(|other| grant.connection_changes(other).is_empty());
    if changes.is_empty() || risks_beyond(grant, &covering, related).is_empty() { Risks::new() } else { changes }
}

fn risks_beyond(grant: &Grant, covering: &[&Grant], related: &[&Grant]) -> Risks {
    let mut risks: Risks = request_risks(grant, covering).into_iter().collect();
    let is_granted = grant.is_granted_by(covering);
    let extras = extra_risks(grant, covering, is_granted && risks.is_empty());
    risks.extend(extras.into_iter().map(|risk| match risk.kind {
        RiskKind::CredentialChanged if covering.is_empty() => Risk { kind: RiskKind::NewExternalCredential, ..risk },
        RiskKind::AuditOn if covering.is_empty() => Risk { kind: RiskKind::NewAuditPair, ..risk },
        _ => risk,
    }));

    if covering.is_empty() {
        risks.extend(pair_risks(&grant.rule, related));
    }
    if !covering.iter().any(|other| grant.connection_changes(other).is_empty()) {
        risks.extend(related.iter().flat_map(|other| grant.connection_changes(other)));
    }

    if let Some(PeerTenant::Caller(peer) | PeerTenant::Callee(peer)) = &grant.rule.peer_tenant
        && !is_granted
    {
        risks.insert(Risk::new(RiskKind::CrossTenant, format!("allows new calls to or from tenant {peer}")));
    }

    if risks.is_empty() && !is_granted {
        risks.insert(new_access(grant, covering));
    }

    risks
}

/// Returns the generic risk, which lists the paths on which `covering` do not allow every method of `grant`.
fn new_access(grant: &Grant, covering: &[&Grant]) -> Risk {
    let is_allowed = |method, path| covering.iter().any(|other| other.has_method(method) && other.covers_path(path));
    let paths = grant.paths.iter().filter(|path| !grant.methods().all(|method| is_allowed(method, path)));
    Risk::new(RiskKind::NewAccess, format!("allows {} on {}", join(grant.methods()), join(paths)))
}

/// Returns the risks of a rule for callers or destinations that no rule in force covers.
fn pair_risks(rule: &Rule, related: &[&Grant]) -> Vec<Risk> {
    let range = |range: &IpNet| {
        let is_wide = range.prefix_len() < range.max_prefix_len();
        is_wide.then(|| Risk::new(RiskKind::WiderRange, format!("applies to {range}")))
    };

    let callers = |pattern: String| Some(Risk::new(RiskKind::WiderPeer, format!("admits {pattern}")));
    let from = match &rule.from {
        Source::Range(cidr) => range(cidr),
        Source::OrdinaryPods(selector) => callers(format!("the ordinary pods {selector}")),
        Source::Labels(labels) if labels.is_empty() => callers(format!("every workload of {}", rule.caller_tenant())),
        Source::External { name: PeerPattern::Uri(UriPattern::Prefix(prefix)), .. } => callers(format!("{prefix}*")),
        Source::External { name: PeerPattern::Dns(HostPattern::Suffix(suffix)), .. } => callers(format!("*{suffix}")),
        Source::Workload(_) | Source::Labels(_) | Source::External { .. } | Source::Token(_) => None,
    };

    let to = match &rule.to {
        Destination::Cidr { cidr, .. } | Destination::Icmp { cidr } => range(cidr),
        Destination::External { host, .. } if host.is_any() => {
            Some(Risk::new(RiskKind::WildcardHost, "allows any public host, even one that other rules limit"))
        }
        to if to.workload_port() == Some(&PortPattern::Any) => {
            Some(Risk::new(RiskKind::PortChanged, "allows any declared port, including future ones"))
        }
        Destination::External { host: HostPattern::Suffix(suffix), .. } => {
            Some(Risk::new(RiskKind::WildcardHost, format!("allows *{suffix}")))
        }
        Destination::Workload { .. } | Destination::Labels { .. } | Destination::External { .. } => None,
    };

    let is_looser = |covers: fn(&Rule, &Rule) -> bool| {
        related.iter().any(|other| scope::source_covers(&rule.from, &other.rule.from) && !covers(&other.rule, rule))
    };
    let address = is_looser(scope::address_covers).then(|| Risk::new(RiskKind::WiderRange, "admits more addresses"));
    let token = is_looser(scope::token_covers).then(|| Risk::new(RiskKind::WiderPeer, "admits more tokens"));
    let port = is_looser(scope::port_numbers_cover).then(|| port_number_risk(rule));
    [from, to, address, token, port].into_iter().flatten().collect()
}

fn port_number_risk(rule: &Rule) -> Risk {
    match &rule.port_numbers {
        Some(numbers) => Risk::new(RiskKind::PortChanged, format!("allows the port numbers {}", join(numbers))),
        None => Risk::new(RiskKind::PortChanged, "allows any port number"),
    }
}

/// Returns the risks of the opaque traffic, write methods and wildcard paths that `granting` do not allow.
fn request_risks(grant: &Grant, granting: &[&Grant]) -> Vec<Risk> {
    if granting.iter().any(|other| other.rule.entry.l4) {
        return Vec::new();
    }
    if grant.rule.entry.l4 {
        return opaque_risk(&grant.rule.to, !granting.is_empty()).into_iter().collect();
    }

    let writes = grant.methods().filter(|method| !READ_METHODS.contains(method));
    let (known, added): (Vec<_>, Vec<_>) = writes.partition(|name| granting.iter().any(|other| other.has_method(name)));

    // Each write method must already have been allowed on the wildcard path, not just some method.
    let wildcards = grant.paths.iter().filter(|path| path.is_wildcard()).filter(|path| {
        let with_path: Vec<_> = granting.iter().filter(|other| other.covers_path(path)).collect();
        with_path.is_empty() || known.iter().any(|name| !with_path.iter().any(|other| other.has_method(name)))
    });

    let found = [(RiskKind::NewWriteMethod, join(added)), (RiskKind::WildcardPath, join(wildcards))].into_iter();
    found.filter(|(_, list)| !list.is_empty()).map(|(kind, list)| Risk::new(kind, format!("allows {list}"))).collect()
}

fn opaque_risk(to: &Destination, was_inspected: bool) -> Option<Risk> {
    let (kind, detail) = match to {
        // Reported with its rate, as a privilege.
        Destination::Icmp { .. } => return None,
        Destination::External { udp: true, port: 53, .. } | Destination::Cidr { udp: true, port: 53, .. } => {
            (RiskKind::DirectDns, "allows DNS queries for any name")
        }
        _ if to.is_udp() => (RiskKind::NewUdpPeer, "allows any datagram"),
        _ if was_inspected => (RiskKind::HttpBlockDropped, "allows every request, and opaque bytes"),
        _ => (RiskKind::NewTcpPeer, "allows every request, and opaque bytes"),
    };
    Some(Risk::new(kind, detail))
}

/// Returns the risks of the options, privileges and audit mode of `grant`. They are excused by the covering rules that
/// have all of them, so that the credential of one rule cannot be combined with the wildcard of another.
fn extra_risks(grant: &Grant, covering: &[&Grant], has_known_requests: bool) -> Vec<Risk> {
    let all = extras_beyond(grant, None);
    if all.is_empty() {
        return all;
    }

    let lacking: Vec<_> = covering.iter().map(|other| extras_beyond(grant, Some(other))).collect();
    let as_open = covering.iter().zip(&lacking).filter(|(_, lacking)| lacking.is_empty());
    let as_open: Vec<&Grant> = as_open.map(|(other, _)| *other).collect();
    if as_open.is_empty() {
        let new: Vec<_> = all.iter().filter(|risk| lacking.iter().all(|list| list.contains(risk))).cloned().collect();
        return if new.is_empty() { all } else { new };
    }

    // A rule with new requests is held for those, and its unchanged extras would only be noise.
    let is_combination = has_known_requests && !grant.is_granted_by(&as_open);
    if is_combination { all } else { Vec::new() }
}

fn extras_beyond(grant: &Grant, other: Option<&Grant>) -> Vec<Risk> {
    let mut risks = grant.privileges_beyond(other);
    risks.extend(grant.messages_beyond(other));
    for option in grant.options().filter(|_| !grant.rule.entry.l4) {
        if other.is_none_or(|other| other.options().all(|known| known != option)) {
            risks.push(Risk::new(option.risk, format!("sets {}", option.key)));
        }
    }

    if grant.audits() && !other.is_some_and(Grant::audits) {
        risks.push(Risk::new(RiskKind::AuditOn, "allows requests that match no rule"));
    }

    risks
}
