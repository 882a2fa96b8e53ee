//! The syntax of `--allow`: `[METHOD[,METHOD] ][SCHEME://]DESTINATION[:PORT][/PATH][ OPTION]...`.

use std::net::IpAddr;

use ipnet::IpNet;
use nova_engine::path::Ambiguity;
use nova_local_api::{ANY_HOST, Destination, Grant, GrantOption, HTTP_PORT, HTTPS_PORT, Scheme, WorkloadRef};
use nova_model::host::{Host, HostError, parse_port};

const ADDRESSES: &str = "addresses=";
const PODMAN_HOST_ALIAS: &str = "host.containers.internal";
/// The remedy for a grant to one of this machine's own names or addresses.
pub const HOST_PORT_REMEDY: &str = "for a server on this machine, allow and call host.docker.internal:PORT";

/// A grant is malformed, or has no rule.
#[derive(Debug, thiserror::Error)]
pub enum GrantError {
    #[error("a method needs a URL that starts with http:// or https://")]
    MethodWithoutUrl,
    #[error("the destination is missing")]
    NoDestination,
    #[error("{name:?} is not the canonical name of an external host")]
    NotCanonical { name: String },
    #[error("{text:?} is not an IP range")]
    InvalidRange { text: String },
    #[error("unknown option {word:?}; the options are {ADDRESSES}CIDR, tools=LIST, mcp_methods=LIST, {flags}")]
    UnknownOption { word: String, flags: String },
    #[error("MCP tools need the server's URL with its path, such as /mcp or /")]
    ToolsWithoutPath,
    #[error("methods, paths and request options need http:// or https://")]
    NotHttp,
    #[error("addresses apply only to a host name")]
    AddressesWithoutHost,
    #[error("no_credentials and no_get_body apply only to a host name")]
    FilterWithoutHost,
    #[error("sni_optional applies only to TCP connections to a host name, without a method or path")]
    MisplacedSniOptional,
    #[error("icmp:// takes an IPv4 address or range, without a port")]
    InvalidIcmp,
    #[error("call workloads with http://; nova adds mutual TLS. For an app with its own TLS, allow NAME:PORT")]
    HttpsToWorkload,
    #[error("UDP between workloads is not supported")]
    UdpToWorkload,
    #[error("the port is missing")]
    NoPort,
    #[error("inspecting HTTPS needs a host name")]
    InspectedRange,
    #[error("inspecting HTTPS needs a host name or a domain")]
    InspectedAnyHost,
    #[error("{host} names this machine or a metadata service; {HOST_PORT_REMEDY}")]
    SpecialHost { host: String },
    #[error("{text:?} is not an IP range, and a path needs http:// or https://")]
    PathWithoutUrl { text: String },
    #[error("a wildcard cannot cover a top-level domain; name a domain, or use '*' for every public host")]
    TopLevelWildcard,
    #[error("unknown scheme {name:?}; write HOST:PORT for any protocol over TCP")]
    UnknownScheme { name: String },
    #[error("rules do not match a query or fragment, so remove it")]
    Query,
    #[error("an IPv6 address needs brackets")]
    UnbracketedIpv6,
    #[error(transparent)]
    Host(#[from] HostError),
}

/// Parses a grant.
pub fn parse(text: &str) -> Result<Grant, GrantError> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let (methods, target, options) = match words.as_slice() {
        [methods, target, options @ ..] if target.contains("://") => (Some(*methods), *target, options),
        [method, _, ..] if method.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b',') => {
            return Err(GrantError::MethodWithoutUrl);
        }
        [target, options @ ..] => (None, *target, options),
        [] => return Err(GrantError::NoDestination),
    };

    let mut grant = parse_target(target)?;
    grant.methods = methods.iter().flat_map(|list| list.split(',')).map(str::to_ascii_uppercase).collect();
    for word in options {
        read_option(&mut grant, word)?;
    }

    check(&grant)?;
    Ok(grant)
}

/// Checks a grant that did not come from [`parse`].
pub fn validate(grant: &Grant) -> Result<(), GrantError> {
    if let Destination::Host(name) = &grant.to
        && parse_destination(name)? != grant.to
    {
        return Err(GrantError::NotCanonical { name: name.to_owned() });
    }

    check(grant)
}

/// Returns the option that accepts an ambiguous path.
pub fn option_for(ambiguity: Ambiguity) -> GrantOption {
    match ambiguity {
        Ambiguity::Literal => GrantOption::LiteralPaths,
        Ambiguity::EscapedSlash => GrantOption::EncodedSlash,
        Ambiguity::EscapedPercent => GrantOption::EncodedPercent,
        Ambiguity::EmptySegment => GrantOption::EmptySegments,
    }
}

fn read_option(grant: &mut Grant, word: &str) -> Result<(), GrantError> {
    if let Some((key @ ("tools" | "mcp_methods"), list)) = word.split_once('=') {
        let names = if key == "tools" { &mut grant.tools } else { &mut grant.mcp_methods };
        names.extend(list.split(',').map(str::to_owned));
        return Ok(());
    }

    if let Some(list) = word.strip_prefix(ADDRESSES) {
        for text in list.split(',') {
            let range = parse_range(text).ok_or_else(|| GrantError::InvalidRange { text: text.to_owned() })?;
            grant.addresses.insert(range);
        }
        return Ok(());
    }

    let Some(option) = GrantOption::ALL.into_iter().find(|option| option.as_str() == word) else {
        let flags = join(GrantOption::ALL, ", ");
        return Err(GrantError::UnknownOption { word: word.to_owned(), flags });
    };

    grant.options.insert(option);
    Ok(())
}

/// Rejects the combinations that have no rule. The compiler checks the rest.
fn check(grant: &Grant) -> Result<(), GrantError> {
    let is_http = matches!(grant.scheme, Scheme::Http | Scheme::Https);
    let is_host = matches!(grant.to, Destination::Host(_));
    if grant.is_mcp() && grant.path.is_none() {
        return Err(GrantError::ToolsWithoutPath);
    }
    if !is_http && grant.is_inspected() {
        return Err(GrantError::NotHttp);
    }
    if !is_host && !grant.addresses.is_empty() {
        return Err(GrantError::AddressesWithoutHost);
    }
    if !is_host && grant.is_filtered() {
        return Err(GrantError::FilterWithoutHost);
    }
    if grant.options.contains(&GrantOption::SniOptional)
        && (!is_host || grant.scheme == Scheme::Udp || grant.is_inspected())
    {
        return Err(GrantError::MisplacedSniOptional);
    }

    match (&grant.to, grant.scheme, grant.port) {
        (Destination::Range(IpNet::V4(_)), Scheme::Icmp, None) => Ok(()),
        (_, Scheme::Icmp, _) => Err(GrantError::InvalidIcmp),
        (Destination::Workload(_), Scheme::Https, _) => Err(GrantError::HttpsToWorkload),
        (Destination::Workload(_), Scheme::Udp, _) => Err(GrantError::UdpToWorkload),
        (Destination::Range(_), _, None) | (_, Scheme::Udp, None) => Err(GrantError::NoPort),
        (Destination::Range(_), ..) if grant.intercepts() => Err(GrantError::InspectedRange),
        (to, _, None) if to.is_host_alias() => Err(GrantError::NoPort),
        (to, ..) if to.is_any_host() && grant.intercepts() => Err(GrantError::InspectedAnyHost),
        _ => Ok(()),
    }
}

/// Classifies a literal host. A name with a single label is a workload.
pub fn destination_of(host: &Host) -> Result<Destination, GrantError> {
    let is_special = host.is_special_name() || host.as_str() == PODMAN_HOST_ALIAS;
    if is_special {
        return Err(GrantError::SpecialHost { host: host.to_string() });
    }

    Ok(match (host.address(), WorkloadRef::parse(host.as_str())) {
        (Some(address), _) => Destination::Range(address.into()),
        (None, Some(workload)) => Destination::Workload(workload),
        (None, None) => Destination::Host(host.to_string()),
    })
}

/// Parses a workload, host name, wildcard or IP range.
pub fn parse_destination(text: &str) -> Result<Destination, GrantError> {
    if let Some(range) = parse_range(text) {
        return Ok(Destination::Range(range));
    }

    if text.contains('/') {
        return Err(GrantError::PathWithoutUrl { text: text.to_owned() });
    }

    match text.strip_prefix("*.") {
        Some(domain) if !domain.contains('.') => Err(GrantError::TopLevelWildcard),
        Some(domain) => Ok(Destination::Host(format!("*.{}", Host::parse(domain)?))),
        None if text == ANY_HOST => Ok(Destination::Host(text.to_owned())),
        None => destination_of(&Host::parse(text)?),
    }
}

fn parse_target(target: &str) -> Result<Grant, GrantError> {
    let (name, rest) = target.split_once("://").unwrap_or(("tcp", target));
    let (scheme, default_port) = match name {
        "tcp" => (Scheme::Tcp, None),
        "udp" => (Scheme::Udp, None),
        "icmp" => (Scheme::Icmp, None),
        "http" | "ws" => (Scheme::Http, Some(HTTP_PORT)),
        "https" | "wss" => (Scheme::Https, Some(HTTPS_PORT)),
        _ => return Err(GrantError::UnknownScheme { name: name.to_owned() }),
    };

    let (authority, path) = match rest.find('/') {
        Some(slash) if default_port.is_some() => rest.split_at(slash),
        _ => (rest, ""),
    };
    if path.contains(['?', '#']) {
        return Err(GrantError::Query);
    }

    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => (host, Some(parse_port(port)?)),
        _ => (authority, default_port),
    };

    let bracketed = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    if bracketed.is_none() && host.contains(':') {
        return Err(GrantError::UnbracketedIpv6);
    }

    let destination = parse_destination(bracketed.unwrap_or(host))?;
    if port.is_none() && name == "tcp" && target != rest {
        return Err(GrantError::NoPort);
    }

    let mut grant = Grant::new(scheme, destination, port);
    if !path.is_empty() {
        grant.path = Some(path.to_owned());
    }
    if Ambiguity::EscapedSlash.is_in(path) {
        grant.options.insert(GrantOption::EncodedSlash);
    }
    if name.starts_with("ws") {
        grant.options.insert(GrantOption::Websocket);
    }

    Ok(grant)
}

fn parse_range(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

/// Joins the displayed forms of `items`.
pub fn join(items: impl IntoIterator<Item = impl ToString>, separator: &str) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(separator)
}
