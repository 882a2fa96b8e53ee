//! Parses the `from` side of a rule.

use std::collections::BTreeMap;

use nova_daemon::report::DiagnosticCode;
use nova_engine::condition::{Block, RuleEntry};
use nova_engine::input::OrdinaryPod;
use nova_model::yaml::{Map, Node, Reader, Value};
use nova_proto::ids::{SpiffeId, TenantId, WorkloadId};

use super::names::{parse_host_pattern, read_ca_name};
use super::{ANY, PeerPattern, Source, UriPattern};

/// Valid keys of `from`, in addition to those that conditions define.
const KEYS: [&str; 8] = ["workload", "labels", "tenant", "ordinary_pods", "external_ca", "uri", "dns", "cn"];

/// Returns the caller, and stores any further conditions on it in `rule`. Returns `None` if any part is invalid.
pub(super) fn read(reader: &mut Reader<'_>, node: &Node, rule: &mut RuleEntry) -> Option<Source> {
    let map = Block::From.map(reader, node, &KEYS)?;
    for key in ["uri", "dns", "cn"] {
        if let Some(node) = map.get(key)
            && map.get("external_ca").is_none()
        {
            let message = format!("{key} without external_ca");
            reader.fail(node.position, message, "add external_ca, or name a workload instead");
        }
    }

    Block::From.read(reader, &map, rule)?;
    match (map.get("workload"), map.get("labels"), map.get("ordinary_pods"), map.get("external_ca"), &rule.jwt) {
        (Some(node), None, None, None, None) if is_any(node) => Some(Source::Labels(BTreeMap::new())),
        (Some(node), None, None, None, None) => read_workload_id(reader, node).map(Source::Workload),
        (None, Some(node), None, None, None) => read_selector(reader, node).map(Source::Labels),
        (None, None, Some(node), None, None) => read_ordinary_pods(reader, node).map(Source::OrdinaryPods),
        (None, None, None, Some(node), None) => read_external(reader, &map, node),
        (None, None, None, None, Some(token)) => Some(Source::Token(token.issuer.clone())),
        // A CIDR on its own identifies the caller instead of being a condition on it.
        (None, None, None, None, None) if rule.src.is_some() => rule.src.take().map(Source::Range),
        _ => {
            let remedy = "specify one of workload, labels, ordinary_pods, external_ca, jwt or cidr; a cidr can also be \
                          combined with any of them";
            reader.fail_with(DiagnosticCode::PeerKind, map.position, "from must have exactly one kind", remedy);
            None
        }
    }
}

pub(super) fn read_workload_id(reader: &mut Reader<'_>, node: &Node) -> Option<WorkloadId> {
    reader.parse_with(node, "workload", "use the id of a workload", |text| WorkloadId::new(text))
}

pub(super) fn is_any(node: &Node) -> bool {
    matches!(&node.value, Value::Scalar { text, .. } if text == ANY)
}

/// Reads `labels`. An empty selector is rejected, because it is more often a template's accident than intended.
pub(super) fn read_selector(reader: &mut Reader<'_>, node: &Node) -> Option<BTreeMap<String, String>> {
    let labels = nova_model::read_labels(reader, node)?;
    if labels.is_empty() {
        reader.fail(node.position, "labels is empty", "name at least one label, or select all with workload: \"*\"");
        return None;
    }
    Some(labels)
}

fn read_ordinary_pods(reader: &mut Reader<'_>, node: &Node) -> Option<OrdinaryPod> {
    let map = reader.map(node, "ordinary_pods", &["namespace", "labels"])?;
    let namespace = reader.require(&map, "namespace", "monitoring")?;
    let namespace = reader.parse_with(namespace, "namespace", "name one namespace", |text| TenantId::new(text))?;

    let mut labels = BTreeMap::new();
    if let Some(node) = map.get("labels") {
        labels = nova_model::read_labels(reader, node)?;
        if labels.is_empty() {
            reader.fail(node.position, "labels is empty", "name at least one label, or remove it to select all");
        }
    }

    Some(OrdinaryPod { namespace: namespace.to_string(), labels })
}

fn read_external(reader: &mut Reader<'_>, map: &Map<'_>, node: &Node) -> Option<Source> {
    let ca = read_ca_name(reader, node);
    let name = match (map.get("uri"), map.get("dns"), map.get("cn")) {
        (Some(node), None, None) => {
            let remedy = "use spiffe://<domain>/<path>, optionally ending in /*";
            reader.parse_with(node, "uri", remedy, parse_uri_pattern).map(PeerPattern::Uri)
        }
        (None, Some(node), None) => {
            let remedy = "use a DNS name, or *. followed by a name with at least two labels";
            reader.parse_with(node, "dns", remedy, parse_host_pattern).map(PeerPattern::Dns)
        }
        (None, None, Some(node)) => {
            reader.parse_with(node, "cn", "use the full common name", parse_common_name).map(PeerPattern::CommonName)
        }
        (None, None, None) => {
            let remedy = "add `uri: spiffe://partner/*`, or dns or cn";
            reader.fail(map.position, "external_ca needs a name: key \"uri\" is missing", remedy);
            None
        }
        _ => {
            let remedy = "keep one, or write two rules";
            reader.fail(map.position, "external_ca has more than one of uri, dns and cn", remedy);
            None
        }
    };
    Some(Source::External { ca: ca?, name: name? })
}

/// Parses a common name. Wildcards are rejected because common names are free text with no hierarchy of ownership.
fn parse_common_name(text: &str) -> Result<String, &'static str> {
    if text.contains('*') {
        return Err("common names are matched exactly: '*' is not allowed");
    }

    let printable = |byte: u8| byte.is_ascii_graphic() || byte == b' ';
    let is_valid = (1..=64).contains(&text.len()) && text.bytes().all(printable) && text.trim() == text;
    if is_valid {
        Ok(text.to_owned())
    } else {
        Err("expected 1 to 64 printable ASCII characters without leading or trailing spaces")
    }
}

fn parse_uri_pattern(text: &str) -> Result<UriPattern, String> {
    let Some(prefix) = text.strip_suffix('*') else {
        return SpiffeId::new(text).map(UriPattern::Exact).map_err(|error| error.to_string());
    };

    if !prefix.ends_with('/') {
        return Err("a prefix must end in '/', or it would match unrelated IDs".to_owned());
    }

    match SpiffeId::new(format!("{prefix}x")) {
        Ok(_) => Ok(UriPattern::Prefix(prefix.to_owned())),
        Err(_) => Err("not a SPIFFE ID prefix: expected spiffe://<domain>/ with no empty or dot segment".to_owned()),
    }
}
