//! Parses the top level of a rules file.

use std::collections::{BTreeMap, BTreeSet};

use nova_daemon::report::Report;
use nova_engine::condition::{Block, RuleEntry};
use nova_model::yaml;
use nova_model::yaml::{Node, Reader, Value};
use nova_proto::ids::{RuleId, TenantId, is_sha256};

use super::{
    Destination, ExternalCa, MAX_RULES, PemLoader, Rule, RuleSet, check, credentials, destination, names, requests,
    source,
};

const MAX_CAS: usize = 64;
const MAX_REVOKED_PROFILES: usize = 10_000;
/// Valid top-level keys.
pub(super) const FILE_KEYS: [&str; 4] = ["rules", "external_cas", "credentials", "revoked_profiles"];
/// Valid keys of an external CA.
pub(super) const CA_KEYS: [&str; 4] = ["name", "pem_file", "pem", "federated"];
/// Valid keys of a rule, in addition to those that conditions define.
const KEYS: [&str; 10] = ["id", "tenant", "from", "to", "http", "grpc", "credential", "audit", "tls", "sni"];

/// Parses a rules file, adding its diagnostics to `report`.
pub(super) fn file(file: &str, text: &str, lab: bool, load: PemLoader<'_>, report: &mut Report) -> RuleSet {
    let mut set = RuleSet { file: file.to_owned(), ..RuleSet::default() };
    let Some(root) = yaml::parse(file, text, report) else { return set };
    let mut reader = Reader { file, subject: String::new(), report };
    let list = match &root.value {
        Value::List(_) => &root,
        _ => {
            let Some(map) = reader.map(&root, "the file", &FILE_KEYS) else { return set };
            if let Some(cas) = map.get("external_cas") {
                set.external_cas = read_external_cas(&mut reader, cas, load);
            }
            if let Some(list) = map.get("credentials") {
                set.credentials = credentials::read(&mut reader, list);
            }
            if let Some(list) = map.get("revoked_profiles") {
                set.revoked_profiles = read_revoked_profiles(&mut reader, list);
            }
            let Some(list) = reader.require(&map, "rules", "[]") else { return set };
            list
        }
    };
    let mut id_lines: BTreeMap<String, usize> = BTreeMap::new();
    for node in reader.list(list, "rules", MAX_RULES) {
        if reader.report.is_full() {
            break;
        }
        reader.subject = String::new();
        let Some(rule) = read_rule(&mut reader, node) else { continue };
        if let Some(line) = id_lines.insert(rule.entry.id.clone(), rule.position.line) {
            reader.fail(rule.position, format!("the id is already used on line {line}"), "give every rule a unique id");
        }
        check::rule(&mut reader, &rule, &set, lab);
        set.rules.push(rule);
    }
    set
}

fn read_rule(reader: &mut Reader<'_>, node: &Node) -> Option<Rule> {
    let map = reader.any_map(node, "the rule")?;
    // Read the ID first so that later diagnostics can name the rule.
    let id = reader
        .require(&map, "id", "x-to-a")
        .and_then(|node| reader.parse_with(node, "id", "use 1 to 63 of a-z, 0-9 and '-'", |text| RuleId::new(text)));
    if let Some(id) = &id {
        reader.subject = format!("rule {id}");
    }
    let map = Block::Rule.map(reader, node, &KEYS)?;
    let tenant = reader
        .require(&map, "tenant", "t")
        .and_then(|node| reader.parse_with(node, "tenant", "rename it", |text| TenantId::new(text)));
    let mut entry = RuleEntry::default();
    let from = reader.require(&map, "from", "{ workload: x }").and_then(|node| source::read(reader, node, &mut entry));
    let to = reader
        .require(&map, "to", "{ workload: service-a, port: https }")
        .and_then(|node| destination::read(reader, node));
    if to.as_ref().is_some_and(Destination::is_udp) {
        destination::reject_for_udp(reader, &map, &["http", "grpc", "upgrade", "credential", "tls", "sni"])?;
    }
    let grpc = requests::read(reader, &map, &mut entry)?;
    Block::Rule.read(reader, &map, &mut entry)?;
    if let Some(node) = map.get("credential") {
        entry.credential = names::read_name(reader, node, "credential")?;
    }
    entry.audit = map.get("audit").and_then(|node| reader.flag(node, "audit")).unwrap_or(false);
    let (from, to) = (from?, to?);
    let (tls, intercept) = requests::read_tls(reader, &map, &to, !entry.l4);
    let sni_optional = requests::read_sni_optional(reader, &map, &to, !entry.l4);
    entry.id = id?.to_string();
    Some(Rule { tenant: tenant?, from, to, entry, grpc, tls, intercept, sni_optional, position: map.position })
}

fn read_revoked_profiles(reader: &mut Reader<'_>, node: &Node) -> BTreeSet<String> {
    let remedy = "use the hash that `nova-policy profile verify` prints";
    let parse_hash =
        |text: &str| if is_sha256(text) { Ok(text.to_owned()) } else { Err("expected 64 lowercase hex digits") };
    let nodes = reader.list(node, "revoked_profiles", MAX_REVOKED_PROFILES).iter();
    nodes.filter_map(|node| reader.parse_with(node, "revoked_profiles", remedy, parse_hash)).collect()
}

fn read_external_cas(reader: &mut Reader<'_>, node: &Node, load: PemLoader<'_>) -> Vec<ExternalCa> {
    let mut cas: Vec<ExternalCa> = Vec::new();
    for node in reader.list(node, "external_cas", MAX_CAS) {
        let Some(ca) = read_external_ca(reader, node, load) else { continue };
        if cas.iter().any(|other| other.name == ca.name) {
            reader.fail(ca.position, format!("duplicate external CA {:?}", ca.name), "rename one");
        }
        cas.push(ca);
    }
    cas
}

fn read_external_ca(reader: &mut Reader<'_>, node: &Node, load: PemLoader<'_>) -> Option<ExternalCa> {
    let map = reader.map(node, "the external CA", &CA_KEYS)?;
    let name = reader.require(&map, "name", "partner-ca").and_then(|node| names::read_ca_name(reader, node));
    let is_federated = map.get("federated").and_then(|node| reader.flag(node, "federated")).unwrap_or(false);
    if is_federated && map.get("pem_file").or(map.get("pem")).is_none() {
        return Some(ExternalCa { name: name?, certificates: Vec::new(), position: map.position });
    }
    let (position, pem) = match (map.get("pem_file"), map.get("pem")) {
        _ if is_federated => {
            let remedy =
                "remove the certificates: the node's identity source provides those of a federated trust domain";
            reader.fail(map.position, "a federated external CA cannot have certificates", remedy);
            return None;
        }
        (Some(node), None) => {
            let file = reader.text(node, "pem_file", 4096)?;
            match load(file) {
                Ok(pem) => (node.position, pem),
                Err(error) => {
                    let remedy = "name a readable PEM file, relative to the rules file";
                    reader.fail(node.position, format!("{file}: {error}"), remedy);
                    return None;
                }
            }
        }
        (None, Some(node)) => (node.position, reader.text(node, "pem", 256 * 1024)?.as_bytes().to_vec()),
        _ => {
            let remedy =
                "add `pem_file: partner.pem`, or `federated: true` for a trust domain that nodes federate with";
            reader.fail(map.position, "an external CA needs pem_file or pem", remedy);
            return None;
        }
    };
    match names::parse_certificates(&pem) {
        Ok(certificates) => Some(ExternalCa { name: name?, certificates, position: map.position }),
        Err(error) => {
            reader.fail(position, error.to_string(), "provide the CA's own certificate in PEM format");
            None
        }
    }
}
