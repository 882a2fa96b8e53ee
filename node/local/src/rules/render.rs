//! Writes the rules file. The output is meant to be read and committed, so it has one line per key.

use std::collections::BTreeSet;
use std::fmt::Display;

use ipnet::IpNet;
use nova_policy::rules::MAX_ALIASES;
use nova_proto::local::{Destination, ExposedPort, Grant, GrantOption, HTTPS_PORT, Scheme, Secret, TENANT, Workload};

use super::plan;
use crate::grant::join;
use crate::names;

const PINGS_PER_SECOND: u32 = 10;
/// Leaves room for a counter within the 63 characters of a rule ID.
const MAX_ID_LEN: usize = 56;
/// Plain scalars that YAML parsers may not read as strings.
const YAML_KEYWORDS: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];

/// One rule, before it has a unique ID.
#[derive(PartialEq)]
pub(super) struct Rule {
    name: String,
    /// The lines after `id` and `tenant`.
    keys: Vec<String>,
}

/// A port of the workload that a grant leads to.
struct CalleePort<'a> {
    workload: &'a str,
    exposed: &'a ExposedPort,
    /// The caller's names for the workload.
    aliases: BTreeSet<String>,
}

/// Returns the rules file for `workloads`. It covers their grants, secrets, published ports and forwards.
pub fn render(workloads: &[Workload]) -> String {
    let mut cas = String::new();
    for forward in workloads.iter().flat_map(|workload| &workload.forwards) {
        let name = &forward.name;
        cas += &item([format!("name: {name}"), format!("pem_file: {name}")].into_iter());
    }

    let secrets = workloads.iter().flat_map(|workload| &workload.secrets);
    let rules = workloads.iter().flat_map(|workload| rules_of(workload, workloads));

    let mut yaml = String::new();
    if !cas.is_empty() {
        yaml += &section("external_cas", cas);
    }
    yaml += &section("credentials", secrets.map(credential).collect());
    yaml += &section("rules", list_rules(rules));
    yaml
}

/// Formats rules as the items of a YAML list.
pub(super) fn list_rules(rules: impl IntoIterator<Item = Rule>) -> String {
    let mut ids = BTreeSet::new();
    let mut yaml = String::new();
    for rule in rules {
        let id = unused_id(&slug(&rule.name), &ids);
        yaml += &item([format!("id: {}", scalar(&id)), format!("tenant: {TENANT}")].into_iter().chain(rule.keys));
        ids.insert(id);
    }

    yaml
}

/// Returns the first of `base`, `base-2`, `base-3` and so on that is not taken.
fn unused_id(base: &str, taken: &BTreeSet<String>) -> String {
    let mut id = base.to_owned();
    let mut number = 2;
    while taken.contains(&id) {
        id = format!("{base}-{number}");
        number += 1;
    }

    id
}

/// Returns the rules of `workload`, without its grants to ports that none of `workloads` exposes.
pub(super) fn rules_of(workload: &Workload, workloads: &[Workload]) -> Vec<Rule> {
    let grants = plan::effective_grants(workload);
    let mut rules = Vec::new();
    for grant in grants.iter().filter(|grant| plan::conflict(grant, &grants).is_none()) {
        let ports: Vec<_> = match grant.to {
            Destination::Workload(_) => callee_ports(grant, workload, workloads).into_iter().map(Some).collect(),
            _ => vec![None],
        };
        for rule in ports.into_iter().map(|port| egress_rule(workload, grant, port.as_ref())) {
            if !rules.iter().any(|other: &Rule| other.keys == rule.keys) {
                rules.push(rule);
            }
        }
    }

    for (name, port) in workload.named_published() {
        let to = format!("to: {{workload: {}, port: {name}}}", scalar(&workload.name));

        // The listen address determines which clients can connect.
        let mut ranges = vec![if port.listen.is_ipv4() { "0.0.0.0/0" } else { "::/0" }];
        if port.listen.is_ipv6() && port.listen.ip().is_unspecified() {
            ranges.push("0.0.0.0/0");
        }

        rules.extend(ranges.into_iter().map(|range| Rule {
            name: format!("host {} to {}", port.listen.port(), workload.name),
            keys: vec![format!("from: {{cidr: {}}}", scalar(range)), to.clone()],
        }));
    }

    for forward in &workload.forwards {
        let from = format!("from: {{external_ca: {}, uri: {}}}", forward.name, scalar(&forward.identity));
        rules.extend(forward.named_ports().map(|(name, _)| Rule {
            keys: vec![from.clone(), format!("to: {{workload: {}, port: {name}}}", scalar(&workload.name))],
            name,
        }));
    }

    rules
}

/// Returns the ports of `callee` that a grant to it applies to.
pub fn exposed_ports<'a>(grant: &'a Grant, callee: &'a Workload) -> impl Iterator<Item = &'a ExposedPort> {
    callee.exposed.iter().filter(|exposed| {
        grant.port.is_none_or(|port| port == exposed.port) && (exposed.protocol != "tcp" || !grant.is_inspected())
    })
}

fn callee_ports<'a>(grant: &'a Grant, caller: &Workload, all: &'a [Workload]) -> Vec<CalleePort<'a>> {
    let Some(callee) = all.iter().find(|callee| names::is_grant_to(grant, caller, callee)) else { return Vec::new() };
    let aliases = names::aliases(caller, callee, all);

    let ports = exposed_ports(grant, callee);
    ports.map(|exposed| CalleePort { workload: &callee.name, exposed, aliases: aliases.clone() }).collect()
}

/// Returns the keys of the `to` of a rule between workloads.
fn callee_destination(CalleePort { workload, exposed, aliases }: &CalleePort<'_>) -> String {
    let mut to = format!("workload: {}, port: {}", scalar(workload), exposed.name());
    if aliases.len() != 1 || !aliases.contains(*workload) {
        to += &format!(", aliases: {}", list(aliases.iter().take(MAX_ALIASES)));
    }

    to
}

fn egress_rule(workload: &Workload, grant: &Grant, callee: Option<&CalleePort<'_>>) -> Rule {
    let port = callee.map(|callee| callee.exposed.port).or(grant.port);
    let to = match callee {
        Some(callee) => callee_destination(callee),
        None => destination(grant, port.map(|port| port.to_string())),
    };

    let mut keys = vec![format!("from: {{workload: {}}}", scalar(&workload.name)), format!("to: {{{to}}}")];
    keys.extend(conditions(grant));
    keys.extend(credential_keys(workload, grant));

    let name = [
        format!("{} to {}", workload.name, grant.to.to_string().replace('*', "any")),
        protocol(grant).unwrap_or_default().to_owned(),
        port.filter(|port| *port != HTTPS_PORT).map(|port| port.to_string()).unwrap_or_default(),
        grant.methods.first().cloned().unwrap_or_default(),
        grant.path.clone().unwrap_or_default(),
    ];
    Rule { name: name.join(" "), keys }
}

/// Returns the keys that say which credentials the requests of a grant may carry.
fn credential_keys(workload: &Workload, grant: &Grant) -> Vec<String> {
    let secret = match &grant.to {
        Destination::Host(host) if grant.intercepts() => {
            workload.secrets.iter().find(|secret| secret.hosts.contains(host))
        }
        _ => None,
    };

    let mut keys = Vec::new();
    if let Some(secret) = secret {
        keys.push(format!("credential: {}", scalar(&secret.credential)));
    }
    if secret.is_some_and(|secret| !secret.allows_app_credentials) {
        keys.push("app_credentials: deny".to_owned());
    } else if grant.options.contains(&GrantOption::NoCredentials) {
        keys.push("app_credentials: remove".to_owned());
    }

    keys
}

/// Returns the keys of a rule's `to`.
pub fn destination(grant: &Grant, port: Option<String>) -> String {
    let mut to = vec![match &grant.to {
        Destination::Workload(name) => format!("workload: {}", scalar(name)),
        Destination::Host(name) => format!("external: {}", scalar(name)),
        Destination::Range(range) => format!("cidr: {}", scalar(range)),
    }];

    if let Some(port) = port {
        to.push(format!("port: {port}"));
    }
    if let Some(protocol) = protocol(grant) {
        to.push(format!("protocol: {protocol}"));
    }
    if !grant.addresses.is_empty() {
        to.push(format!("addresses: {}", list(IpNet::aggregate(&grant.addresses.iter().copied().collect()))));
    }

    to.join(", ")
}

fn protocol(grant: &Grant) -> Option<&'static str> {
    match grant.scheme {
        Scheme::Udp => Some("udp"),
        Scheme::Icmp => Some("icmp"),
        _ => None,
    }
}

/// Returns the keys that say how the traffic of a grant is inspected.
pub fn conditions(grant: &Grant) -> Vec<String> {
    let is_host = matches!(grant.to, Destination::Host(_));
    if grant.scheme == Scheme::Icmp {
        return vec![format!("icmp: {{types: [echo], rate_per_s: {PINGS_PER_SECOND}}}")];
    }

    if !grant.is_inspected() {
        // Database clients often omit SNI. HTTPS clients do not, and without it a CDN may serve another site.
        let is_optional = grant.options.contains(&GrantOption::SniOptional)
            || (grant.scheme == Scheme::Tcp && grant.port != Some(HTTPS_PORT));
        return if is_host && is_optional { vec!["sni: optional".to_owned()] } else { Vec::new() };
    }

    let mut options = grant.options.clone();
    if grant.methods.is_empty() && grant.path.is_none() {
        options.extend(GrantOption::ANY_REQUEST);
    }
    let is_upgradable = options.remove(&GrantOption::Websocket);
    let denies_get_body = options.remove(&GrantOption::NoGetBody);
    options.remove(&GrantOption::Inspect);
    options.remove(&GrantOption::NoCredentials);

    let mut block = Vec::new();
    if !grant.methods.is_empty() {
        block.push(format!("methods: {}", list(&grant.methods)));
    }
    block.push(format!("paths: {}", list([grant.path.as_deref().unwrap_or("/**")])));
    block.extend(options.iter().map(|option| format!("{option}: true")));

    let mut keys = vec![format!("http: {{{}}}", join(block, ", "))];
    if denies_get_body {
        keys.push("get_body: deny".to_owned());
    }
    if is_upgradable {
        keys.push(format!("upgrade: [websocket]"));
    }
    if is_host {
        let mode = if grant.intercepts() { "intercept" } else { "none" };
        keys.push(format!("tls: {mode}"));
    }

    keys
}

fn credential(secret: &Secret) -> String {
    let mut keys =
        vec![format!("name: {}", scalar(&secret.credential)), format!("owner: {TENANT}"), "form: placeholder".into()];
    for (key, names) in [("hosts", &secret.hosts), ("header", &secret.headers), ("parameter", &secret.parameters)] {
        if !names.is_empty() {
            keys.push(format!("{key}: {}", list(names)));
        }
    }

    item(keys.into_iter())
}

fn section(key: &str, items: String) -> String {
    if items.is_empty() { format!("{key}: []\n") } else { format!("{key}:\n{items}") }
}

/// Formats a list item. No scalar contains a space, so long lines can wrap at any.
pub fn item(keys: impl Iterator<Item = String>) -> String {
    format!("  - {}", join(keys, "\n    ")) + "\n"
}

fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    format!("[{}]", join(items.into_iter().map(scalar), ", "))
}

/// Formats a string as a YAML scalar, quoted unless it is a simple word.
pub fn scalar(value: impl Display) -> String {
    let text = value.to_string();
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_'))
        && !YAML_KEYWORDS.contains(&text.to_ascii_lowercase().as_str());
    if is_plain { text } else { serde_json::Value::String(text).to_string() }
}

/// Reduces `text` to at most [`MAX_ID_LEN`] lower-case letters, digits and single hyphens.
pub fn slug(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut slug = join(words, "-").to_ascii_lowercase();
    slug.truncate(MAX_ID_LEN);
    slug.trim_end_matches('-').to_owned()
}
