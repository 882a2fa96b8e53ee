//! Parses the `credentials` section, which declares how each credential is injected and into requests to which hosts.
//! Secret values never appear in a rules file.

use std::collections::BTreeSet;
use std::sync::Arc;

use nova_engine::data::{BodyKind, CredentialEntry, CredentialForm, InjectionPoints, TokenSource};
use nova_model::yaml::{Map, Node, Reader, Value};
use nova_proto::ids::TenantId;

use super::names::{HostPatternError, parse_host_pattern, read_name};
use super::{HostPattern, tenants, token};

/// Valid keys of a credential.
pub(super) const KEYS: [&str; 12] = [
    "name",
    "tenant",
    "form",
    "header",
    "parameter",
    "body",
    "placeholder",
    "region",
    "service",
    "token",
    "hosts",
    "owner",
];
/// Valid values of `form`.
pub(super) const FORMS: [&str; 8] =
    ["header", "bearer", "basic", "query", "sigv4", "placeholder", "svid", "certificate"];
const MAX_HOSTS: usize = 64;
const MAX_ADDITIONAL: usize = 15;
const MAX_INJECTION_POINTS: usize = 32;
const WORD_REMEDY: &str = "use a single word without special characters";
/// Body formats in which a placeholder can be replaced.
pub(super) const BODY_KINDS: [(&str, BodyKind); 3] =
    [("json", BodyKind::Json), ("form", BodyKind::Form), ("text", BodyKind::Text)];

/// Reads a declaration. Without a `tenant`, it belongs to `file_tenant`, the tenant of all rules in the file.
pub(super) fn read_credential(
    reader: &mut Reader<'_>,
    node: &Node,
    file_tenant: Option<&TenantId>,
) -> Option<(String, CredentialEntry)> {
    let map = reader.any_map(node, "the credential")?;
    let name = reader.require(&map, "name", "stripe-live").and_then(|node| read_name(reader, node, "the name"));
    if let Some(name) = &name {
        reader.subject = format!("credential {name}");
    }

    let map = reader.map(node, "the credential", &KEYS)?;
    let form = read_form(reader, &map);
    let hosts = read_hosts(reader, &map);
    let owner = reader.require(&map, "owner", "security").and_then(|node| read_name(reader, node, "the owner"));

    // Endpoints list only credentials, and the placeholders in their variables are checked against that list.
    if let Some(name) = &name
        && form.as_ref().is_some_and(|form| !nova_model::is_placeholder_for(form.placeholder(name), name))
    {
        reader.fail(map.position, "placeholder is not the start of the name", "for the name key-2, use key");
    }

    let tenant = match (map.get("tenant"), file_tenant) {
        (None, Some(tenant)) => Some(tenant.clone()),
        _ => reader.require(&map, "tenant", "payments").and_then(|node| tenants::read(reader, node)),
    };
    let token = match map.get("token") {
        Some(node) => Some(Arc::new(read_token(reader, node, form.as_ref())?)),
        None => None,
    };

    Some((name?, CredentialEntry { tenant: tenant?.to_string(), form: form?, hosts: hosts?, owner: owner?, token }))
}

/// Reads the `additional_credentials` of a rule.
pub(super) fn read_additional(reader: &mut Reader<'_>, rule: &Map<'_>) -> Option<Vec<String>> {
    const KEY: &str = "additional_credentials";

    let Some(list) = rule.get(KEY) else { return Some(Vec::new()) };
    if rule.get("credential").is_none() {
        reader.fail(list.position, format!("{KEY} requires credential"), "move one of them to credential");
    }

    let mut names = BTreeSet::new();
    for node in reader.list(list, KEY, MAX_ADDITIONAL) {
        names.insert(read_name(reader, node, KEY)?);
    }
    Some(names.into_iter().collect())
}

fn read_token(reader: &mut Reader<'_>, node: &Node, form: Option<&CredentialForm>) -> Option<TokenSource> {
    let source = token::read(reader, node)?;

    match form {
        Some(form @ CredentialForm::Sigv4 { .. }) if !form.accepts(&source) => {
            let remedy = "add an endpoint with the URL of STS, grant: web_identity and role_arn";
            reader.fail(node.position, "form sigv4 needs AWS keys, which this token does not provide", remedy);
        }
        Some(form @ (CredentialForm::Bearer | CredentialForm::Header { .. })) if !form.accepts(&source) => {
            reader.fail(node.position, "grant web_identity provides AWS keys", "use form sigv4, or another grant");
        }
        // `read_form` reports a token under any other form.
        _ => {}
    }

    Some(source)
}

fn read_form(reader: &mut Reader<'_>, map: &Map<'_>) -> Option<CredentialForm> {
    let node = reader.require(map, "form", "bearer")?;
    let choices = FORMS.map(|form| (form, form));
    let form = reader.choice(node, "form", &choices)?;
    let allowed_keys: &[&str] = match form {
        "header" => &["header", "token"],
        "bearer" => &["token"],
        "query" => &["parameter"],
        "sigv4" => &["region", "service", "token"],
        "placeholder" => &["header", "parameter", "body", "placeholder"],
        _ => &[],
    };

    for key in ["header", "parameter", "body", "placeholder", "region", "service", "token"] {
        if let Some(node) = map.get(key)
            && !allowed_keys.contains(&key)
        {
            reader.fail(node.position, format!("{key} does not apply to form {form}"), "remove it");
        }
    }

    if form == "placeholder" {
        return read_injection_points(reader, map, node).map(CredentialForm::Placeholder);
    }

    let mut read_word = |key: &str, example: &str, parse: fn(&str) -> Result<String, &'static str>| {
        let node = reader.require(map, key, example)?;
        reader.parse_with(node, key, WORD_REMEDY, parse)
    };

    Some(match form {
        "header" => CredentialForm::Header { header: read_word("header", "x-api-key", parse_header_name)? },
        "query" => CredentialForm::Query { parameter: read_word("parameter", "key", parse_word)? },
        "sigv4" => CredentialForm::Sigv4 {
            region: read_word("region", "eu-west-1", parse_word)?,
            service: read_word("service", "s3", parse_word)?,
        },
        "bearer" => CredentialForm::Bearer,
        "svid" => CredentialForm::Svid,
        "certificate" => CredentialForm::Certificate,
        _ => CredentialForm::Basic,
    })
}

/// Parses the locations where a placeholder is replaced. At least one is required.
fn read_injection_points(reader: &mut Reader<'_>, map: &Map<'_>, form: &Node) -> Option<InjectionPoints> {
    if ["header", "parameter", "body"].iter().all(|key| map.get(key).is_none()) {
        let remedy = "add header: authorization, parameter: key or body: [json]";
        reader.fail(form.position, "the placeholder has no injection point", remedy);
        return None;
    }

    let mut points = InjectionPoints::default();
    if let Some(node) = map.get("placeholder") {
        points.placeholder = Some(read_name(reader, node, "placeholder")?);
    }
    if let Some(node) = map.get("header") {
        points.header = read_words(reader, node, "header", parse_header_name)?;
    }
    if let Some(node) = map.get("parameter") {
        points.parameter = read_words(reader, node, "parameter", parse_word)?;
    }

    if let Some(node) = map.get("body") {
        let kinds = reader.list(node, "body", BODY_KINDS.len());
        if kinds.is_empty() {
            reader.fail(node.position, "body is empty", "list one or more of json, form and text");
        }
        points.body = kinds.iter().map(|kind| reader.choice(kind, "body", &BODY_KINDS)).collect::<Option<_>>()?;
    }

    Some(points)
}

/// Reads one word or a list of words.
fn read_words(
    reader: &mut Reader<'_>,
    node: &Node,
    key: &str,
    parse: fn(&str) -> Result<String, &'static str>,
) -> Option<BTreeSet<String>> {
    if node.value.is_empty_list() {
        reader.fail(node.position, format!("{key} is empty"), "list at least one name, or remove the key");
    }

    let nodes = match node.value {
        Value::List(_) => reader.list(node, key, MAX_INJECTION_POINTS),
        _ => std::slice::from_ref(node),
    };
    nodes.iter().map(|node| reader.parse_with(node, key, WORD_REMEDY, parse)).collect()
}

fn read_hosts(reader: &mut Reader<'_>, map: &Map<'_>) -> Option<Vec<String>> {
    let list = reader.require(map, "hosts", "[api.stripe.com]")?;
    let mut hosts = BTreeSet::new();
    for node in reader.list(list, "hosts", MAX_HOSTS) {
        let exact = |text: &str| match parse_host_pattern(text)? {
            HostPattern::Exact(host) => Ok(host.to_string()),
            HostPattern::Suffix(_) => Err(HostPatternError::CredentialWildcard),
        };
        let remedy = "list the full name of every host that may receive the credential";
        hosts.insert(reader.parse_with(node, "host", remedy, exact)?);
    }

    if list.value.is_empty_list() {
        let remedy = "list the hosts that may receive it";
        reader.fail(list.position, "hosts is empty, so the credential can never be used", remedy);
    }

    (!hosts.is_empty()).then(|| hosts.into_iter().collect())
}

fn parse_header_name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    match (1..=64).contains(&text.len()) && text.bytes().all(is_allowed) {
        false => Err("expected 1 to 64 of a-z, 0-9 and '-'"),
        true if !CredentialForm::is_allowed_header(text) => {
            Err("this header controls framing or routing, or is reserved for the supervisor")
        }
        true => Ok(text.to_owned()),
    }
}

fn parse_word(text: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    let is_valid = (1..=64).contains(&text.len()) && text.bytes().all(is_allowed);
    if is_valid { Ok(text.to_owned()) } else { Err("expected 1 to 64 of letters, digits, '-', '_' and '.'") }
}
