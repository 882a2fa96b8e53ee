//! The syntax of `--allow`: `[METHOD[,METHOD] ][SCHEME://]DESTINATION[:PORT][/PATH][ OPTION]...`.

use std::net::IpAddr;

use anyhow::{Context, bail, ensure};
use ipnet::IpNet;
use nova_engine::path::Ambiguity;
use nova_local_api::{ANY_HOST, Destination, Grant, GrantOption, HTTP_PORT, HTTPS_PORT, Scheme, WorkloadRef};
use nova_model::host::{Host, parse_port};

const ADDRESSES: &str = "addresses=";
const PODMAN_HOST_ALIAS: &str = "host.containers.internal";
/// The remedy for a grant to one of this machine's own names or addresses.
pub const HOST_PORT_REMEDY: &str = "for a server on this machine, allow and call host.docker.internal:PORT";

/// Parses a grant.
pub fn parse(text: &str) -> anyhow::Result<Grant> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let (methods, target, options) = match words.as_slice() {
        [methods, target, options @ ..] if target.contains("://") => (Some(*methods), *target, options),
        [method, _, ..] if method.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b',') => {
            bail!("a method needs a URL that starts with http:// or https://")
        }
        [target, options @ ..] => (None, *target, options),
        [] => bail!("the destination is missing"),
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
pub fn validate(grant: &Grant) -> anyhow::Result<()> {
    if let Destination::Host(name) = &grant.to {
        ensure!(parse_destination(name)? == grant.to, "{name:?} is not the canonical name of an external host");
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

fn read_option(grant: &mut Grant, word: &str) -> anyhow::Result<()> {
    if let Some((key @ ("tools" | "mcp_methods"), list)) = word.split_once('=') {
        let names = if key == "tools" { &mut grant.tools } else { &mut grant.mcp_methods };
        names.extend(list.split(',').map(str::to_owned));
        return Ok(());
    }

    if let Some(list) = word.strip_prefix(ADDRESSES) {
        for text in list.split(',') {
            let range = parse_range(text).with_context(|| format!("{text:?} is not an IP range"))?;
            grant.addresses.insert(range);
        }
        return Ok(());
    }

    let Some(option) = GrantOption::ALL.into_iter().find(|option| option.as_str() == word) else {
        let flags = join(GrantOption::ALL, ", ");
        bail!("unknown option {word:?}; the options are {ADDRESSES}CIDR, tools=LIST, mcp_methods=LIST, {flags}");
    };

    grant.options.insert(option);
    Ok(())
}

/// Rejects the combinations that have no rule. The compiler checks the rest.
fn check(grant: &Grant) -> anyhow::Result<()> {
    let is_http = matches!(grant.scheme, Scheme::Http | Scheme::Https);
    let is_host = matches!(grant.to, Destination::Host(_));
    ensure!(
        !grant.is_mcp() || grant.path.is_some(),
        "MCP tools need the server's URL with its path, such as /mcp or /"
    );
    ensure!(is_http || !grant.is_inspected(), "methods, paths and request options need http:// or https://");
    ensure!(is_host || grant.addresses.is_empty(), "addresses apply only to a host name");
    ensure!(is_host || !grant.is_filtered(), "no_credentials and no_get_body apply only to a host name");
    ensure!(
        !grant.options.contains(&GrantOption::SniOptional)
            || is_host && grant.scheme != Scheme::Udp && !grant.is_inspected(),
        "sni_optional applies only to TCP connections to a host name, without a method or path"
    );

    match (&grant.to, grant.scheme, grant.port) {
        (Destination::Range(IpNet::V4(_)), Scheme::Icmp, None) => Ok(()),
        (_, Scheme::Icmp, _) => bail!("icmp:// takes an IPv4 address or range, without a port"),
        (Destination::Workload(_), Scheme::Https, _) => {
            bail!("call workloads with http://; nova adds mutual TLS. For an app with its own TLS, allow NAME:PORT")
        }
        (Destination::Workload(_), Scheme::Udp, _) => bail!("UDP between workloads is not supported"),
        (Destination::Range(_), _, None) | (_, Scheme::Udp, None) => bail!("the port is missing"),
        (Destination::Range(_), ..) if grant.intercepts() => bail!("inspecting HTTPS needs a host name"),
        (to, _, None) if to.is_host_alias() => bail!("the port is missing"),
        (to, ..) if to.is_any_host() && grant.intercepts() => bail!("inspecting HTTPS needs a host name or a domain"),
        _ => Ok(()),
    }
}

/// Classifies a literal host. A name with a single label is a workload.
pub fn destination_of(host: &Host) -> anyhow::Result<Destination> {
    let is_special = host.is_special_name() || host.as_str() == PODMAN_HOST_ALIAS;
    ensure!(!is_special, "{host} names this machine or a metadata service; {HOST_PORT_REMEDY}");

    Ok(match (host.address(), WorkloadRef::parse(host.as_str())) {
        (Some(address), _) => Destination::Range(address.into()),
        (None, Some(workload)) => Destination::Workload(workload),
        (None, None) => Destination::Host(host.to_string()),
    })
}

/// Parses a workload, host name, wildcard or IP range.
pub fn parse_destination(text: &str) -> anyhow::Result<Destination> {
    if let Some(range) = parse_range(text) {
        return Ok(Destination::Range(range));
    }

    ensure!(!text.contains('/'), "{text:?} is not an IP range, and a path needs http:// or https://");
    match text.strip_prefix("*.") {
        Some(domain) if !domain.contains('.') => {
            bail!("a wildcard cannot cover a top-level domain; name a domain, or use '*' for every public host")
        }
        Some(domain) => Ok(Destination::Host(format!("*.{}", Host::parse(domain)?))),
        None if text == ANY_HOST => Ok(Destination::Host(text.to_owned())),
        None => destination_of(&Host::parse(text)?),
    }
}

fn parse_target(target: &str) -> anyhow::Result<Grant> {
    let (name, rest) = target.split_once("://").unwrap_or(("tcp", target));
    let (scheme, default_port) = match name {
        "tcp" => (Scheme::Tcp, None),
        "udp" => (Scheme::Udp, None),
        "icmp" => (Scheme::Icmp, None),
        "http" | "ws" => (Scheme::Http, Some(HTTP_PORT)),
        "https" | "wss" => (Scheme::Https, Some(HTTPS_PORT)),
        _ => bail!("unknown scheme {name:?}; write HOST:PORT for any protocol over TCP"),
    };

    let (authority, path) = match rest.find('/') {
        Some(slash) if default_port.is_some() => rest.split_at(slash),
        _ => (rest, ""),
    };
    ensure!(!path.contains(['?', '#']), "rules do not match a query or fragment, so remove it");

    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => (host, Some(parse_port(port)?)),
        _ => (authority, default_port),
    };

    let bracketed = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    ensure!(bracketed.is_some() || !host.contains(':'), "an IPv6 address needs brackets");

    let destination = parse_destination(bracketed.unwrap_or(host))?;
    ensure!(port.is_some() || name != "tcp" || target == rest, "the port is missing");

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
