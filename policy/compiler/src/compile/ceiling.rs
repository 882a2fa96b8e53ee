//! Compares a rule with a ceiling, to explain it to the rule's author. Nodes enforce the ceiling on each call.

use std::collections::BTreeSet;

use ipnet::IpNet;
use nova_daemon::report::Diagnostic;
use nova_engine::data::TokenEndpoint;
use nova_model::host::{Host, HostKind};
use nova_model::{Ceiling, CeilingTarget, Table};

use crate::rules::{Destination, HostPattern, Rule, RuleSet};

/// The part of a rule's destinations that a ceiling forbids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Excess {
    /// The rule is within the ceiling, as far as that can be known without resolving names.
    None,
    /// The rule allows only some of its calls.
    Some,
    /// The rule grants nothing.
    All,
}

/// A set of hosts in a rule.
enum Hosts<'a> {
    One(Host),
    /// The public names with this suffix, or all public hosts if it is empty.
    Suffix(&'a str),
    Range(IpNet),
}

/// Returns warnings about the rules whose destination or token endpoint a ceiling forbids, and about the settings of
/// tenants that have neither workloads nor rules. `file` is the name of the table.
pub fn ceiling_warnings(set: &RuleSet, table: &Table, file: &str) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    for rule in &set.rules {
        let Some(settings) = table.tenants.get(rule.tenant.as_str()) else { continue };
        let ports = callee_ports(rule, table);

        if let Some(ceiling) = settings.ceilings.iter().find(|ceiling| excess(rule, &ports, ceiling) == Excess::All) {
            let message = format!("the ceiling {} forbids its destination, so it grants nothing", ceiling.name);
            warnings.push(rule.diagnostic(message, "remove the rule, or change the ceiling".to_owned()));
        }

        for ceiling in &settings.ceilings {
            for name in forbidden_tokens(rule, set, ceiling) {
                let message = format!("the ceiling {} forbids the token endpoint of credential {name}", ceiling.name);
                warnings.push(rule.diagnostic(message, "change the endpoint or the ceiling".to_owned()));
            }
        }
    }

    let mut known: BTreeSet<_> = table.endpoints.iter().map(|row| row.endpoint.workload.tenant.as_str()).collect();
    known.extend(set.rules.iter().map(|rule| rule.tenant.as_str()));
    for tenant in table.tenants.keys().filter(|tenant| !known.contains(tenant.as_str())) {
        warnings.push(Diagnostic {
            file: file.to_owned(),
            line: 0,
            column: 0,
            subject: format!("tenant {tenant}"),
            message: "it has no workloads and no rules, so its settings apply to nothing".to_owned(),
            remedy: "check its name under `tenants`".to_owned(),
            code: None,
        });
    }

    warnings
}

/// Returns the credentials of `rule`, as declared in `set`, whose token endpoint `ceiling` forbids.
pub fn forbidden_tokens<'a>(rule: &'a Rule, set: &RuleSet, ceiling: &Ceiling) -> impl Iterator<Item = &'a String> {
    rule.credentials().filter(|name| {
        let endpoint = set.credentials.get(*name).and_then(|entry| entry.token_endpoint());
        endpoint.is_some_and(|endpoint| forbids_endpoint(ceiling, rule.tenant.as_str(), endpoint))
    })
}

fn forbids_endpoint(ceiling: &Ceiling, caller: &str, endpoint: &TokenEndpoint) -> bool {
    let TokenEndpoint { host, port, addresses, .. } = endpoint;
    if !ceiling.permits(caller, host, Some(*port)) {
        return true;
    }

    let ranges = addresses.iter().map(|range| Hosts::Range(*range).excess(caller, Some(*port), ceiling));
    !matches!(host.kind(), HostKind::Service { .. }) && combine(ranges) == Excess::All
}

/// Returns the numbers that another tenant's workloads give to the port of `rule`.
fn callee_ports(rule: &Rule, table: &Table) -> Vec<u16> {
    let Some(name) = rule.to.workload_port().filter(|_| *rule.callee_tenant() != rule.tenant) else {
        return Vec::new();
    };

    let workloads = table.endpoints.iter().map(|row| &row.endpoint.workload);
    let callees = workloads.filter(|workload| workload.tenant == *rule.callee_tenant());
    callees.filter_map(|workload| workload.port(name.as_str())).map(|port| port.port).collect()
}

/// Returns how far `rule` exceeds `ceiling`. `callee_ports` are the numbers of its port, if it names workloads.
pub fn excess(rule: &Rule, callee_ports: &[u16], ceiling: &Ceiling) -> Excess {
    let caller = rule.tenant.as_str();
    match &rule.to {
        Destination::Workload { .. } | Destination::Labels { .. } => {
            let Ok(host) = Host::parse(&format!("any.{}.nova", rule.callee_tenant())) else { return Excess::None };
            if !ceiling.permits_lookup(caller, &host) {
                return Excess::All;
            }

            let hosts = Hosts::One(host);
            combine(callee_ports.iter().map(|port| hosts.excess(caller, Some(*port), ceiling)))
        }
        Destination::External { host, port, addresses, .. } => {
            let hosts = match host {
                HostPattern::Exact(host) => Hosts::One(host.clone()),
                HostPattern::Suffix(suffix) => Hosts::Suffix(suffix),
            };
            let by_name = hosts.excess(caller, Some(*port), ceiling);
            if matches!(&hosts, Hosts::One(host) if matches!(host.kind(), HostKind::Service { .. })) {
                return by_name;
            }

            // The name may also have public addresses.
            let ranges = addresses.iter().map(|range| Hosts::Range(*range).excess(caller, Some(*port), ceiling));
            by_name.max(combine(ranges).min(Excess::Some))
        }
        Destination::Cidr { cidr, port, .. } => Hosts::Range(*cidr).excess(caller, Some(*port), ceiling),
        Destination::Icmp { cidr } => Hosts::Range(*cidr).excess(caller, None, ceiling),
    }
}

fn combine(parts: impl Iterator<Item = Excess>) -> Excess {
    parts.reduce(|all, next| if all == next { all } else { Excess::Some }).unwrap_or(Excess::None)
}

impl Hosts<'_> {
    fn excess(&self, caller: &str, port: Option<u16>, ceiling: &Ceiling) -> Excess {
        if let Self::One(host) = self {
            return if ceiling.permits(caller, host, port) { Excess::None } else { Excess::All };
        }

        let denied = || ceiling.deny.iter().filter(|entry| entry.has_port(port));
        let is_some_allowed = ceiling.allows(|entry| entry.has_port(port) && self.overlaps(&entry.to));
        if !is_some_allowed || denied().any(|entry| self.is_within(&entry.to)) {
            return Excess::All;
        }

        let is_all_allowed = ceiling.allows(|entry| entry.has_port(port) && self.is_within(&entry.to));
        if is_all_allowed && !denied().any(|entry| self.overlaps(&entry.to)) { Excess::None } else { Excess::Some }
    }

    fn is_within(&self, target: &CeilingTarget) -> bool {
        match (self, target) {
            (Self::One(host), _) => target.covers(host),
            (Self::Range(range), _) => {
                target.covers(&range.network().into()) && target.covers(&range.broadcast().into())
            }
            (Self::Suffix(own), CeilingTarget::External(pattern)) => {
                pattern.strip_prefix('*').is_some_and(|suffix| own.ends_with(suffix))
            }
            (Self::Suffix(_), _) => false,
        }
    }

    fn overlaps(&self, target: &CeilingTarget) -> bool {
        let contains = match (self, target) {
            (Self::Suffix(own), CeilingTarget::External(pattern)) => pattern.ends_with(own),
            (Self::Suffix(""), CeilingTarget::Cidr(range)) => Host::from(range.network()).kind() == HostKind::Public,
            (Self::Range(own), CeilingTarget::Cidr(range)) => own.contains(range),
            (Self::Range(own), _) => target.covers(&own.network().into()) || target.covers(&own.broadcast().into()),
            _ => false,
        };
        contains || self.is_within(target)
    }
}
