//! Translates the record of a workload to rules.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ipnet::IpNet;
use nova_local_api::{
    Destination, ExposedPort, Forward, Grant, GrantOption, HTTPS_PORT, Scheme, Secret, TENANT, Workload, WorkloadRef,
    WorkloadSpec,
};
use nova_policy::rules::MAX_ALIASES;
use nova_policy::spec::{
    AppCredentials, CredentialSpec, DestinationSpec, ExternalCaSpec, GetBody, HttpSpec, IcmpSpec, McpSpec, PortRef,
    RuleSpec, RulesSpec, Sni, SourceSpec, TlsMode, Transport,
};

use super::ids::RuleIds;
use super::plan::{self, PlannedGrant};
use crate::names::Directory;

const PINGS_PER_SECOND: u32 = 10;

/// The setting from which an egress rule is derived.
pub(super) enum RuleOrigin<'a> {
    Grant(&'a Grant),
    Network(&'a str),
}

struct EgressRule<'a> {
    spec: RuleSpec,
    origin: RuleOrigin<'a>,
    /// The words that distinguish it in its ID.
    description: String,
}

/// Returns the rules for the grants, networks, secrets, published ports and forwards of `workload`. Grants to ports
/// that no workload in `directory` exposes are left out.
pub(crate) fn rules_of(workload: &Workload, directory: &Directory<'_>) -> RulesSpec {
    let mut rules: Vec<_> = egress_rules(workload, directory).into_iter().map(|rule| rule.spec).collect();
    rules.extend(host_rules(workload));
    for rule in &mut rules {
        rule.tenant = Some(TENANT.to_owned());
    }

    RulesSpec {
        external_cas: workload.forwards.iter().map(external_ca).collect(),
        credentials: workload.secrets.iter().map(credential).collect(),
        rules,
    }
}

/// Returns the origin of each egress rule of `workload`, by the rule's ID.
pub(super) fn origins<'a>(workload: &'a Workload, directory: &Directory<'_>) -> BTreeMap<String, RuleOrigin<'a>> {
    let rules = egress_rules(workload, directory);
    rules.into_iter().filter_map(|rule| Some((rule.spec.id?, rule.origin))).collect()
}

/// Returns the ports of `callee` that a grant of `caller` applies to.
pub fn exposed_ports(grant: &Grant, caller: &WorkloadSpec, callee: &Workload) -> impl Iterator<Item = ExposedPort> {
    let is_peer = caller.shares_network(callee);
    let visible =
        callee.offered_ports().filter(move |offered| is_peer || !callee.network_ports.contains(&offered.port));
    visible.filter(|exposed| {
        grant.port.is_none_or(|port| port == exposed.port) && (exposed.protocol != "tcp" || !grant.is_inspected())
    })
}

/// Returns a rule with the destination and the conditions of `grant`, and without an ID or a caller.
pub fn grant_rule(grant: &Grant) -> RuleSpec {
    let mut rule = RuleSpec { to: destination(grant), ..RuleSpec::default() };
    let is_host = matches!(grant.to, Destination::Host(_));

    if grant.scheme == Scheme::Icmp {
        rule.icmp = Some(IcmpSpec { types: Some(vec!["echo".to_owned()]), rate_per_s: Some(PINGS_PER_SECOND) });
    } else if grant.is_inspected() {
        add_request_conditions(&mut rule, grant);
        if is_host {
            rule.tls = Some(if grant.intercepts() { TlsMode::Intercept } else { TlsMode::None });
        }
    } else if plan::is_sni_optional(grant) {
        rule.sni = Some(Sni::Optional);
    }

    // `HOST:PORT` is for any protocol, whereas `https://HOST:PORT` is for TLS.
    if grant.scheme == Scheme::Tcp
        && !grant.is_inspected()
        && matches!(&grant.to, Destination::Host(name) if name.starts_with('*'))
    {
        rule.tls = Some(TlsMode::None);
    }

    rule
}

/// Returns the CA that a forward adds to the rules.
pub fn external_ca(forward: &Forward) -> ExternalCaSpec {
    ExternalCaSpec { name: Some(forward.name.clone()), pem: Some(forward.ca_pem.clone()), federated: None }
}

fn egress_rules<'a>(workload: &'a Workload, directory: &Directory<'_>) -> Vec<EgressRule<'a>> {
    let mut rules = Vec::<EgressRule<'_>>::new();
    for PlannedGrant { written, effective } in plan::grants(workload) {
        for (port, mut spec) in rules_by_port(&effective, workload, directory) {
            spec.from.workload = Some(workload.name.clone());
            add_credential(&mut spec, workload, &effective);
            if rules.iter().all(|rule| rule.spec != spec) {
                let description = describe(&effective, port);
                rules.push(EgressRule { spec, origin: RuleOrigin::Grant(written), description });
            }
        }
    }

    let granted = rules.len();
    for callee in directory.network_callees(workload).into_values() {
        let network = workload.network_to(callee).unwrap_or_default();
        let to = WorkloadRef { name: callee.short_name().to_owned(), is_qualified: false };
        let grant = Grant::new(Scheme::Tcp, Destination::Workload(to), None);

        for (port, mut spec) in callee_rules(&grant, workload, callee, directory) {
            spec.from.workload = Some(workload.name.clone());
            if rules[..granted].iter().all(|rule| rule.spec != spec) {
                let description = format!("{} network {network}", describe(&grant, port));
                rules.push(EgressRule { spec, origin: RuleOrigin::Network(network), description });
            }
        }
    }

    let mut ids = RuleIds::new(&workload.name);
    for rule in &mut rules {
        rule.spec.id = Some(ids.egress(&rule.description));
    }

    rules
}

/// Returns the rule for each port that `grant` covers.
fn rules_by_port(grant: &Grant, caller: &Workload, directory: &Directory<'_>) -> Vec<(Option<u16>, RuleSpec)> {
    let Destination::Workload(to) = &grant.to else { return vec![(grant.port, grant_rule(grant))] };
    let Some(callee) = directory.callee(to) else { return Vec::new() };
    callee_rules(grant, caller, callee, directory)
}

fn callee_rules(
    grant: &Grant,
    caller: &Workload,
    callee: &Workload,
    directory: &Directory<'_>,
) -> Vec<(Option<u16>, RuleSpec)> {
    let rule = grant_rule(grant);
    let aliases: Vec<_> = directory.aliases(caller, callee).into_iter().take(MAX_ALIASES).collect();
    let aliases = if aliases == [callee.name.as_str()] { None } else { Some(aliases) };

    let mut rules = Vec::new();
    for exposed in exposed_ports(grant, caller, callee) {
        let to = DestinationSpec { aliases: aliases.clone(), ..workload_port(callee, exposed.name()) };
        rules.push((Some(exposed.port), RuleSpec { to, ..rule.clone() }));
    }

    rules
}

/// Returns the rules that admit clients on the host.
fn host_rules(workload: &Workload) -> Vec<RuleSpec> {
    let mut ids = RuleIds::new(&workload.name);
    let mut rules = Vec::new();
    for (name, port) in workload.named_published() {
        // The listen address determines which clients can connect.
        let mut ranges = vec![if port.listen.is_ipv4() { "0.0.0.0/0" } else { "::/0" }];
        if port.listen.is_ipv6() && port.listen.ip().is_unspecified() {
            ranges.push("0.0.0.0/0");
        }

        for range in ranges {
            rules.push(RuleSpec {
                id: Some(ids.published(port.listen.port())),
                from: SourceSpec { cidr: Some(range.to_owned()), ..SourceSpec::default() },
                to: workload_port(workload, name.clone()),
                ..RuleSpec::default()
            });
        }
    }

    for forward in &workload.forwards {
        let from = SourceSpec {
            external_ca: Some(forward.name.clone()),
            uri: Some(forward.identity.clone()),
            ..SourceSpec::default()
        };
        for (name, _) in forward.named_ports() {
            let to = workload_port(workload, name.clone());
            rules.push(RuleSpec { id: Some(name), from: from.clone(), to, ..RuleSpec::default() });
        }
    }

    rules
}

fn workload_port(workload: &Workload, port: String) -> DestinationSpec {
    DestinationSpec {
        workload: Some(workload.name.clone()),
        port: Some(PortRef::Name(port)),
        ..DestinationSpec::default()
    }
}

/// Returns the words that distinguish a grant in the ID of its rule.
fn describe(grant: &Grant, port: Option<u16>) -> String {
    let host = grant.to.to_string().replace('*', "any");
    let protocol = match grant.scheme {
        Scheme::Udp => "udp",
        Scheme::Icmp => "icmp",
        _ => "",
    };
    let port = port.filter(|port| *port != HTTPS_PORT).map(|port| port.to_string()).unwrap_or_default();
    let method = grant.methods.first().map_or("", String::as_str);
    let path = grant.path.as_deref().unwrap_or_default();

    format!("{host} {protocol} {port} {method} {path}")
}

fn destination(grant: &Grant) -> DestinationSpec {
    let mut to = DestinationSpec { port: grant.port.map(PortRef::Number), ..DestinationSpec::default() };
    match &grant.to {
        Destination::Workload(name) => to.workload = Some(name.to_string()),
        Destination::Host(name) => to.external = Some(name.clone()),
        Destination::Range(range) => to.cidr = Some(range.to_string()),
    }

    to.protocol = match grant.scheme {
        Scheme::Udp => Some(Transport::Udp),
        Scheme::Icmp => Some(Transport::Icmp),
        _ => None,
    };

    if !grant.addresses.is_empty() {
        let ranges = IpNet::aggregate(&grant.addresses.iter().copied().collect());
        to.addresses = Some(ranges.iter().map(IpNet::to_string).collect());
    }

    to
}

fn add_request_conditions(rule: &mut RuleSpec, grant: &Grant) {
    rule.mcp = mcp_block(grant);

    let http = rule.http.insert(HttpSpec::default());
    http.paths = Some(vec![grant.path.as_deref().unwrap_or("/**").to_owned()]);
    if !grant.methods.is_empty() {
        http.methods = Some(grant.methods.iter().cloned().collect());
    }

    let mut options = grant.options.clone();
    if grant.methods.is_empty() && grant.path.is_none() {
        options.extend(GrantOption::ANY_REQUEST);
    }

    for option in options {
        match option {
            GrantOption::EmptySegments => http.empty_segments = Some(true),
            GrantOption::EncodedPercent => http.encoded_percent = Some(true),
            GrantOption::EncodedSlash => http.encoded_slash = Some(true),
            GrantOption::LiteralPaths => http.literal_paths = Some(true),
            GrantOption::NoGetBody => rule.get_body = Some(GetBody::Deny),
            GrantOption::SniOptional => rule.sni = Some(Sni::Optional),
            GrantOption::Websocket => rule.upgrade = Some(vec!["websocket".to_owned()]),
            GrantOption::Inspect | GrantOption::NoCredentials => {}
        }
    }
}

/// Sets the credentials that the requests of a grant may carry.
fn add_credential(rule: &mut RuleSpec, workload: &Workload, grant: &Grant) {
    if !grant.is_inspected() {
        return;
    }

    let secrets: Vec<_> = workload.secrets.iter().filter(|secret| secret.is_for(&grant.to)).collect();
    if grant.intercepts() {
        let mut names = secrets.iter().map(|secret| secret.credential.clone());
        rule.credential = names.next();
        rule.additional_credentials = list(&names.collect());
    }

    if !secrets.is_empty() && !secrets.iter().any(|secret| secret.allows_app_credentials) {
        rule.app_credentials = Some(AppCredentials::Deny);
    } else if grant.options.contains(&GrantOption::NoCredentials) {
        rule.app_credentials = Some(AppCredentials::Remove);
    }
}

fn credential(secret: &Secret) -> CredentialSpec {
    CredentialSpec {
        name: Some(secret.credential.clone()),
        tenant: Some(TENANT.to_owned()),
        owner: Some(TENANT.to_owned()),
        form: Some("placeholder".to_owned()),
        placeholder: Some(secret.placeholder_name()),
        hosts: list(&secret.hosts),
        header: list(&secret.headers),
        parameter: list(&secret.parameters),
        ..CredentialSpec::default()
    }
}

fn list<T: FromIterator<String>>(names: &BTreeSet<String>) -> Option<T> {
    if names.is_empty() { None } else { Some(names.iter().cloned().collect()) }
}

/// Returns the `mcp` block of a grant's rule.
fn mcp_block(grant: &Grant) -> Option<McpSpec> {
    let list = |names: &BTreeSet<String>| (!names.is_empty()).then(|| names.iter().cloned().collect());
    grant.is_mcp().then(|| McpSpec { tools: list(&grant.tools), methods: list(&grant.mcp_methods) })
}

impl fmt::Display for RuleOrigin<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Grant(grant) => write!(f, "'{grant}'"),
            Self::Network(name) => write!(f, "the network {name}"),
        }
    }
}
