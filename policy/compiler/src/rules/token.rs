//! Parses the `token` of a credential, which declares how the workload's identity obtains a short-lived value.

use nova_engine::data::{GrantType, TokenEndpoint, TokenSource};
use nova_model::host::{Host, parse_port};
use nova_model::yaml::{Map, Node, Reader};

use super::HostPattern;
use super::destination::{DialSettings, read_dial_settings};
use super::names::{HostPatternError, parse_host_pattern};

/// Valid keys of `token`.
pub(super) const KEYS: [&str; 2] = ["audience", "endpoint"];
/// Valid keys of `token.endpoint`.
pub(super) const ENDPOINT_KEYS: [&str; 10] =
    ["url", "grant", "client_id", "scope", "audience", "resource", "role_arn", "ca", "addresses", "via"];
/// The keys of `token.endpoint` that are parameters of an OAuth request.
const OAUTH_KEYS: [&str; 4] = ["client_id", "scope", "audience", "resource"];
const GRANTS: [(&str, GrantType); 5] = [
    ("client_credentials", GrantType::ClientCredentials),
    ("jwt_spiffe", GrantType::JwtSpiffe),
    ("jwt_bearer", GrantType::JwtBearer),
    ("token_exchange", GrantType::TokenExchange),
    ("web_identity", GrantType::WebIdentity),
];
/// Maximum length of an audience or a form parameter, in bytes.
const MAX_VALUE_LEN: usize = 1024;
/// The characters of a path besides letters and digits (RFC 3986, section 3.3).
const PATH_PUNCTUATION: &[u8] = b"/-._~%!$&'()*+,;=:@";
const EXAMPLE_URL: &str = "https://auth.example.com/token";
const EXAMPLE_ROLE: &str = "arn:aws:iam::123456789012:role/web";

struct EndpointUrl {
    host: Host,
    port: u16,
    path: String,
}

#[derive(Debug, thiserror::Error)]
enum UrlError {
    #[error("a token endpoint must use https://")]
    Scheme,
    #[error("it has a query or a fragment")]
    Query,
    #[error("it has a user name or a password")]
    UserInfo,
    #[error("the path has a character that must be percent-encoded")]
    Path,
    #[error(transparent)]
    Host(#[from] HostPatternError),
}

pub(super) fn read(reader: &mut Reader<'_>, node: &Node) -> Option<TokenSource> {
    let map = reader.map(node, "token", &KEYS)?;
    let audience = reader.require(&map, "audience", "billing").and_then(|node| read_value(reader, node, "audience"));

    let endpoint = match map.get("endpoint") {
        Some(node) => Some(read_endpoint(reader, node)?),
        None => None,
    };

    Some(TokenSource { audience: audience?, endpoint })
}

fn read_endpoint(reader: &mut Reader<'_>, node: &Node) -> Option<TokenEndpoint> {
    let map = reader.map(node, "endpoint", &ENDPOINT_KEYS)?;

    let url = reader.require(&map, "url", EXAMPLE_URL);
    let url = url.and_then(|node| reader.parse_with(node, "url", &format!("use a URL like {EXAMPLE_URL}"), parse_url));

    let grant = reader.require(&map, "grant", "client_credentials");
    let grant = grant.and_then(|node| reader.choice(node, "grant", &GRANTS));

    let client_id = read_parameter(reader, &map, "client_id");
    let scope = read_parameter(reader, &map, "scope");
    let audience = read_parameter(reader, &map, "audience");
    let resource = read_parameter(reader, &map, "resource");
    let role_arn = read_parameter(reader, &map, "role_arn");
    match grant {
        Some(GrantType::WebIdentity) => check_sts_keys(reader, &map, role_arn.as_deref()),
        Some(_) => check_oauth_keys(reader, &map),
        None => {}
    }

    let DialSettings { ca, addresses, via } = read_dial_settings(reader, &map)?;
    let EndpointUrl { host, port, path } = url?;
    Some(TokenEndpoint {
        host,
        port,
        path,
        grant: grant?,
        client_id,
        scope,
        audience,
        resource,
        role_arn,
        ca,
        via,
        addresses,
    })
}

fn check_sts_keys(reader: &mut Reader<'_>, map: &Map<'_>, role_arn: Option<&str>) {
    if let Some(node) = reader.require(map, "role_arn", EXAMPLE_ROLE)
        && role_arn.is_some_and(|text| !text.starts_with("arn:"))
    {
        reader.fail(node.position, "role_arn is not an ARN", format!("use a value like {EXAMPLE_ROLE}"));
    }

    for key in OAUTH_KEYS {
        if let Some(node) = map.get(key) {
            reader.fail(node.position, format!("endpoint.{key} does not apply to grant web_identity"), "remove it");
        }
    }
}

fn check_oauth_keys(reader: &mut Reader<'_>, map: &Map<'_>) {
    if let Some(node) = map.get("role_arn") {
        reader.fail(node.position, "role_arn applies only to grant web_identity", "remove it, or use that grant");
    }
}

/// Reads an optional parameter. An invalid one is reported, which invalidates the whole credential.
fn read_parameter(reader: &mut Reader<'_>, map: &Map<'_>, key: &str) -> Option<String> {
    read_value(reader, map.get(key)?, key)
}

fn read_value(reader: &mut Reader<'_>, node: &Node, key: &str) -> Option<String> {
    let text = reader.text(node, key, MAX_VALUE_LEN)?;

    let is_printable = text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    if text.is_empty() || !is_printable {
        let message = format!("{key} is empty or not printable ASCII");
        reader.fail(node.position, message, "write the value that the server expects, on one line");
        return None;
    }

    Some(text.to_owned())
}

fn parse_url(text: &str) -> Result<EndpointUrl, UrlError> {
    let rest = text.strip_prefix("https://").ok_or(UrlError::Scheme)?;
    if rest.contains(['?', '#']) {
        return Err(UrlError::Query);
    }

    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    if authority.contains('@') {
        return Err(UrlError::UserInfo);
    }
    if authority.starts_with('[') {
        return Err(HostPatternError::IpAddress.into());
    }
    if !path.bytes().all(|byte| byte.is_ascii_alphanumeric() || PATH_PUNCTUATION.contains(&byte)) {
        return Err(UrlError::Path);
    }

    let (name, port) = authority.split_once(':').unwrap_or((authority, "443"));
    let port = parse_port(port).map_err(HostPatternError::Host)?;
    let HostPattern::Exact(host) = parse_host_pattern(name)? else {
        return Err(HostPatternError::CredentialWildcard.into());
    };

    Ok(EndpointUrl { host, port, path: format!("/{path}") })
}
