//! Reads `credentials`: what may be injected, how, and to which hosts. Values are never in a rules file.

use std::collections::{BTreeMap, BTreeSet};

use nova_engine::data::{BodyKind, CredentialEntry, CredentialForm, InjectionPoints};
use nova_model::yaml::{Map, Node, Reader};

use super::HostPattern;
use super::names::{parse_host_pattern, read_name};

/// Keys of a credential.
pub(super) const KEYS: [&str; 9] =
    ["name", "form", "header", "parameter", "body", "region", "service", "hosts", "owner"];
/// Forms of a credential.
pub(super) const FORMS: [&str; 6] = ["header", "bearer", "basic", "query", "sigv4", "placeholder"];
/// Most credentials of a file, and most hosts of a credential.
const MAX_CREDENTIALS: usize = 1_000;
const MAX_HOSTS: usize = 64;
/// Kinds of bodies in which a placeholder may stand.
pub(super) const BODY_KINDS: [(&str, BodyKind); 3] =
    [("json", BodyKind::Json), ("form", BodyKind::Form), ("text", BodyKind::Text)];

pub(super) fn read(reader: &mut Reader<'_>, node: &Node) -> BTreeMap<String, CredentialEntry> {
    let mut credentials = BTreeMap::new();
    for node in reader.list(node, "credentials", MAX_CREDENTIALS) {
        reader.subject = String::new();
        let Some((name, entry)) = read_credential(reader, node) else { continue };
        if credentials.contains_key(&name) {
            reader.fail(node.position, format!("credential {name:?} is there twice"), "rename one");
        }
        credentials.insert(name, entry);
    }
    reader.subject = String::new();
    credentials
}

fn read_credential(reader: &mut Reader<'_>, node: &Node) -> Option<(String, CredentialEntry)> {
    let map = reader.any_map(node, "the credential")?;
    let name = reader.require(&map, "name", "stripe-live").and_then(|node| read_name(reader, node, "the name"));
    if let Some(name) = &name {
        reader.subject = format!("credential {name}");
    }
    let map = reader.map(node, "the credential", &KEYS)?;
    let form = read_form(reader, &map);
    let hosts = read_hosts(reader, &map);
    let owner = reader.require(&map, "owner", "security").and_then(|node| super::names::read_name(reader, node, "the owner"));
    Some((name?, CredentialEntry { form: form?, hosts: hosts?, owner: owner? }))
}

fn read_form(reader: &mut Reader<'_>, map: &Map<'_>) -> Option<CredentialForm> {
    let node = reader.require(map, "form", "bearer")?;
    let choices = FORMS.map(|form| (form, form));
    let form = reader.choice(node, "form", &choices)?;
    let allowed_keys: &[&str] = match form {
        "header" => &["header"],
        "query" => &["parameter"],
        "sigv4" => &["region", "service"],
        "placeholder" => &["header", "parameter", "body"],
        _ => &[],
    };
    for key in ["header", "parameter", "body", "region", "service"] {
        if let Some(node) = map.get(key).filter(|_| !allowed_keys.contains(&key)) {
            reader.fail(node.position, format!("{key} does not belong to form {form}"), "remove it");
        }
    }
    if form == "placeholder" {
        return read_injection_points(reader, map, node).map(CredentialForm::Placeholder);
    }
    let mut read_word = |key: &str, example: &str, parse: fn(&str) -> Result<String, &'static str>| {
        let node = reader.require(map, key, example)?;
        reader.parse_with(node, key, "write one plain word", parse)
    };
    Some(match form {
        "header" => CredentialForm::Header { header: read_word("header", "x-api-key", parse_header_name)? },
        "query" => CredentialForm::Query { parameter: read_word("parameter", "key", parse_word)? },
        "sigv4" => CredentialForm::Sigv4 {
            region: read_word("region", "eu-west-1", parse_word)?,
            service: read_word("service", "s3", parse_word)?,
        },
        "bearer" => CredentialForm::Bearer,
        _ => CredentialForm::Basic,
    })
}

/// Where a placeholder is replaced: one place at least.
fn read_injection_points(reader: &mut Reader<'_>, map: &Map<'_>, form: &Node) -> Option<InjectionPoints> {
    if ["header", "parameter", "body"].iter().all(|key| map.get(key).is_none()) {
        let remedy = "add header: authorization, parameter: key or body: [json]";
        reader.fail(form.position, "the placeholder may stand nowhere", remedy);
        return None;
    }
    let mut points = InjectionPoints::default();
    if let Some(node) = map.get("header") {
        points.header = Some(reader.parse_with(node, "header", "write one plain word", parse_header_name)?);
    }
    if let Some(node) = map.get("parameter") {
        points.parameter = Some(reader.parse_with(node, "parameter", "write one plain word", parse_word)?);
    }
    if let Some(node) = map.get("body") {
        let kinds = reader.list(node, "body", BODY_KINDS.len());
        if kinds.is_empty() {
            reader.fail(node.position, "body lists no kind", "write one or more of json, form and text");
        }
        points.body = kinds.iter().map(|kind| reader.choice(kind, "body", &BODY_KINDS)).collect::<Option<_>>()?;
    }
    Some(points)
}

fn read_hosts(reader: &mut Reader<'_>, map: &Map<'_>) -> Option<Vec<String>> {
    let list = reader.require(map, "hosts", "[api.stripe.com]")?;
    let mut hosts = BTreeSet::new();
    for node in reader.list(list, "hosts", MAX_HOSTS) {
        let exact = |text: &str| match parse_host_pattern(text)? {
            HostPattern::Exact(host) => Ok(host.to_string()),
            HostPattern::Suffix(_) => Err("a wildcard would show the credential to hosts nobody listed".to_owned()),
        };
        hosts.insert(reader.parse_with(node, "host", "write every host that may see it, by its whole name", exact)?);
    }
    if list.value.is_empty_list() {
        reader.fail(list.position, "hosts is empty: the credential can go nowhere", "list the hosts that may see it");
    }
    (!hosts.is_empty()).then(|| hosts.into_iter().collect())
}

fn parse_header_name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    match (1..=64).contains(&text.len()) && text.bytes().all(is_allowed) {
        false => Err("1 to 64 of a-z, 0-9 and '-'"),
        true if !CredentialForm::is_allowed_header(text) => {
            Err("this field frames or routes messages, or belongs to the supervisor")
        }
        true => Ok(text.to_owned()),
    }
}

fn parse_word(text: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    let is_valid = (1..=64).contains(&text.len()) && text.bytes().all(is_allowed);
    if is_valid { Ok(text.to_owned()) } else { Err("1 to 64 of letters, digits, '-', '_' and '.'") }
}
