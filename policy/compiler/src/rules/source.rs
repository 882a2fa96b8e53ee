//! Reads `from`: who calls.

use nova_engine::condition::{Block, RuleEntry};
use nova_model::yaml::{Map, Node, Reader};
use nova_proto::ids::{SpiffeId, WorkloadId};

use super::names::{read_ca_name, parse_host_pattern};
use super::{PeerPattern, Source, UriPattern};

/// Keys of `from` beside those of conditions.
const KEYS: [&str; 6] = ["workload", "labels", "external_ca", "uri", "dns", "cn"];

/// Who calls. What else is asked of the caller goes into `rule`. `None` when a part cannot be read.
pub(super) fn read(reader: &mut Reader<'_>, node: &Node, rule: &mut RuleEntry) -> Option<Source> {
    let map = Block::From.map(reader, node, &KEYS)?;
    for key in ["uri", "dns", "cn"] {
        if let Some(node) = map.get(key).filter(|_| map.get("external_ca").is_none()) {
            let message = format!("{key} without external_ca");
            reader.fail(node.position, message, "add external_ca, or name a workload instead");
        }
    }
    Block::From.read(reader, &map, rule)?;
    match (map.get("workload"), map.get("labels"), map.get("external_ca"), &rule.jwt) {
        (Some(node), None, None, None) => read_workload_id(reader, node).map(Source::Workload),
        (None, Some(node), None, None) => nova_model::read_labels(reader, node).map(Source::Labels),
        (None, None, Some(node), None) => read_external(reader, &map, node),
        (None, None, None, Some(token)) => Some(Source::Token(token.issuer.clone())),
        // Where the range is all that is asked it is no condition but the caller.
        (None, None, None, None) if rule.src.is_some() => rule.src.take().map(Source::Range),
        _ => {
            let remedy = "write one of workload, labels, external_ca or jwt, or a cidr; a cidr may stand beside each";
            reader.fail(map.position, "from must have exactly one kind", remedy);
            None
        }
    }
}

/// The id of a workload.
pub(super) fn read_workload_id(reader: &mut Reader<'_>, node: &Node) -> Option<WorkloadId> {
    reader.parse_with(node, "workload", "write the id of a workload", |text| WorkloadId::new(text))
}

fn read_external(reader: &mut Reader<'_>, map: &Map<'_>, node: &Node) -> Option<Source> {
    let ca = read_ca_name(reader, node);
    let name = match (map.get("uri"), map.get("dns"), map.get("cn")) {
        (Some(node), None, None) => {
            let remedy = "write spiffe://<domain>/<path>, or end it in /*";
            reader.parse_with(node, "uri", remedy, parse_uri_pattern).map(PeerPattern::Uri)
        }
        (None, Some(node), None) => {
            let remedy = "write a DNS name, or *. and a name with at least two labels";
            reader.parse_with(node, "dns", remedy, parse_host_pattern).map(PeerPattern::Dns)
        }
        (None, None, Some(node)) => {
            reader.parse_with(node, "cn", "write the whole common name", parse_common_name).map(PeerPattern::CommonName)
        }
        (None, None, None) => {
            let remedy = "add `uri: spiffe://partner/*`, or dns or cn";
            reader.fail(map.position, "external_ca needs a name: key \"uri\" is missing", remedy);
            None
        }
        _ => {
            reader.fail(map.position, "external_ca has more than one of uri, dns and cn", "keep one, or write two rules");
            None
        }
    };
    Some(Source::External { ca: ca?, name: name? })
}

/// Common names are free text without an owner, so only a whole one names anybody.
fn parse_common_name(text: &str) -> Result<String, &'static str> {
    if text.contains('*') {
        return Err("common names are compared whole: '*' is not allowed");
    }
    let printable = |byte: u8| byte.is_ascii_graphic() || byte == b' ';
    let is_valid = (1..=64).contains(&text.len()) && text.bytes().all(printable) && text.trim() == text;
    if is_valid { Ok(text.to_owned()) } else { Err("1 to 64 printable ASCII characters, no space at either end") }
}

fn parse_uri_pattern(text: &str) -> Result<UriPattern, String> {
    let Some(prefix) = text.strip_suffix('*') else {
        return SpiffeId::new(text).map(UriPattern::Exact).map_err(|error| error.to_string());
    };
    if !prefix.ends_with('/') {
        return Err("a prefix must end in '/', else it covers names of others".to_owned());
    }
    match SpiffeId::new(format!("{prefix}x")) {
        Ok(_) => Ok(UriPattern::Prefix(prefix.to_owned())),
        Err(_) => Err("not the start of a SPIFFE ID: spiffe://<domain>/, no empty or dot segment".to_owned()),
    }
}
