//! Parses rules, external CAs and revoked profiles.

use std::collections::BTreeSet;
use std::sync::Arc;

use nova_engine::condition::{Block, RuleEntry};
use nova_engine::data::AppCredentials;
use nova_engine::input::FilteredContent;
use nova_model::yaml::{Node, Reader};
use nova_proto::ids::{RuleId, is_sha256};

use super::{
    Destination, ExternalCa, MAX_PEM_BYTES, PeerTenant, PemLoader, Rule, credentials, destination, names, requests,
    source, tenants,
};

/// Maximum number of revoked profiles in a file, and in a bundle.
pub(crate) const MAX_REVOKED_PROFILES: usize = 10_000;
/// Valid top-level keys.
pub(super) const FILE_KEYS: [&str; 4] = ["rules", "external_cas", "credentials", "revoked_profiles"];
/// Valid keys of an external CA.
pub(super) const CA_KEYS: [&str; 4] = ["name", "pem_file", "pem", "federated"];
/// Valid keys of a rule, in addition to those that conditions define.
const KEYS: [&str; 13] = [
    "id",
    "tenant",
    "from",
    "to",
    "http",
    "grpc",
    "credential",
    "additional_credentials",
    "app_credentials",
    "get_body",
    "audit",
    "tls",
    "sni",
];

/// Returns whether a rule may have `key`.
pub(super) fn is_rule_key(key: &str) -> bool {
    KEYS.contains(&key) || Block::Rule.keys().any(|known| known.name == key)
}

pub(super) fn read_rule(reader: &mut Reader<'_>, node: &Node, file: &Arc<str>) -> Option<Rule> {
    let map = reader.any_map(node, "the rule")?;
    // Read the ID first so that later diagnostics can name the rule.
    let id = reader
        .require(&map, "id", "x-to-a")
        .and_then(|node| reader.parse_with(node, "id", "use 1 to 63 of a-z, 0-9 and '-'", |text| RuleId::new(text)));
    if let Some(id) = &id {
        reader.subject = format!("rule {id}");
    }

    let map = Block::Rule.map(reader, node, &KEYS)?;
    let tenant = reader.require(&map, "tenant", "t").and_then(|node| tenants::read(reader, node));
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

    let additional_credentials = credentials::read_additional(reader, &map)?;
    entry.audit = map.get("audit").and_then(|node| reader.flag(node, "audit")).unwrap_or(false);
    let from = from?;
    let to = to?;
    let (tls, intercept) = requests::read_tls(reader, &map, &to, !entry.l4);
    let sni_optional = requests::read_sni_optional(reader, &map, &to, !entry.l4);
    let app_credentials = requests::read_app_credentials(reader, &map, &to, !entry.l4);
    entry.strict = app_credentials == AppCredentials::Remove;
    if app_credentials == AppCredentials::Deny {
        entry.refuses.insert(FilteredContent::AppCredential, true);
    }
    if requests::read_deny_get_body(reader, &map, &to, !entry.l4) {
        entry.refuses.insert(FilteredContent::GetBody, true);
    }

    // Without an `http` block, the only valid credential is a client certificate.
    if entry.l4 && !entry.credential.is_empty() {
        entry.refuses.insert(FilteredContent::AppTls, true);
    }

    let port_numbers = map.get("to").and_then(|node| destination::read_port_numbers(reader, node, &to));
    let aliases = map.get("to").and_then(|node| destination::read_aliases(reader, node, &to));
    entry.id = id?.to_string();
    let tenant = tenant?;

    let position = map.position;
    let peer_tenant = tenants::read_peer(reader, &map, &tenant)?;
    if aliases.is_some() && matches!(peer_tenant, Some(PeerTenant::Caller(_))) {
        reader.fail(
            position,
            "aliases only applies to the caller's side",
            "move it to the rule of the caller's tenant",
        );
    }

    Some(Rule {
        tenant,
        peer_tenant,
        from,
        to,
        entry,
        grpc,
        tls,
        intercept,
        sni_optional,
        additional_credentials,
        app_credentials,
        port_numbers,
        aliases,
        excluded_ports: Default::default(),
        file: Arc::clone(file),
        position,
    })
}

pub(super) fn read_revoked_profiles(reader: &mut Reader<'_>, node: &Node) -> BTreeSet<String> {
    let remedy = "use the hash that `nova-policy profile verify` prints";
    let parse_hash =
        |text: &str| if is_sha256(text) { Ok(text.to_owned()) } else { Err("expected 64 lowercase hex digits") };
    let nodes = reader.list(node, "revoked_profiles", MAX_REVOKED_PROFILES).iter();
    nodes.filter_map(|node| reader.parse_with(node, "revoked_profiles", remedy, parse_hash)).collect()
}

pub(super) fn read_external_ca(reader: &mut Reader<'_>, node: &Node, load: PemLoader<'_>) -> Option<ExternalCa> {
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
        (None, Some(node)) => (node.position, reader.text(node, "pem", MAX_PEM_BYTES)?.as_bytes().to_vec()),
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
