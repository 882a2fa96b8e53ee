//! Grants with `tools=` or `mcp_methods=`. Grants add up, so a wider grant for the same server would allow every tool.

use nova_local_api::{Destination, Grant, GrantOption, HTTP_PORT, HTTPS_PORT, Scheme, WorkloadSpec};

use super::error::RuleError;

/// Refuses a tool grant beside a wider grant for its server or domain. `'*'` only causes a warning.
pub(super) fn check(workload: &WorkloadSpec) -> Result<(), RuleError> {
    for tool_grant in workload.grants.iter().filter(|grant| grant.is_mcp()) {
        for other in &workload.grants {
            if names_server(other, tool_grant) && may_reach_path(other, tool_grant) {
                return Err(RuleError::WiderThanTools { other: other.to_string(), tool_grant: tool_grant.to_string() });
            }
        }
    }

    Ok(())
}

/// Refuses a tool grant for a workload that a network lets the caller reach, or would once that workload joins it.
pub fn check_networks(workload: &WorkloadSpec) -> Result<(), RuleError> {
    let open = workload.networks.iter().find(|(_, membership)| !membership.is_inbound_only);
    let Some((network, _)) = open else { return Ok(()) };

    let name = &workload.name;
    for grant in &workload.grants {
        let may_be_peer = matches!(&grant.to, Destination::Workload(_));
        if grant.is_mcp() && may_be_peer {
            return Err(RuleError::ToolsOnNetwork {
                network: network.to_owned(),
                grant: grant.to_string(),
                name: name.to_owned(),
            });
        }
    }

    Ok(())
}

/// Returns whether `grant` is for the server of `tool_grant`, by its name, domain or range.
pub fn names_server(grant: &Grant, tool_grant: &Grant) -> bool {
    let has_destination = match (&grant.to, &tool_grant.to) {
        (Destination::Workload(to), Destination::Workload(server)) => to.name == server.name,
        (Destination::Range(range), Destination::Range(server)) => range.contains(server) || server.contains(range),
        (to, Destination::Host(server)) => to.includes(server),
        _ => false,
    };

    has_destination && may_reach_port(grant, tool_grant)
}

/// Returns whether `grant` lets the app choose a name or address, which may be that of the server of `tool_grant`.
pub(super) fn may_bypass(grant: &Grant, tool_grant: &Grant) -> bool {
    let has_choice = match &grant.to {
        Destination::Host(name) => name.starts_with('*'),
        Destination::Range(_) => true,
        Destination::Workload(_) => false,
    };
    let is_local = matches!(tool_grant.to, Destination::Workload(_)) || tool_grant.to.is_host_alias();

    has_choice && !is_local && may_reach_port(grant, tool_grant) && may_reach_path(grant, tool_grant)
}

/// Counts ports 80 and 443 of an external host as one site. UDP counts too, because of HTTP/3.
fn may_reach_port(grant: &Grant, tool_grant: &Grant) -> bool {
    let is_web = |grant: &Grant| matches!(grant.port, None | Some(HTTP_PORT | HTTPS_PORT));
    match &grant.to {
        Destination::Host(_) if is_web(grant) && !grant.to.is_host_alias() => is_web(tool_grant),
        _ if grant.scheme == Scheme::Icmp => false,
        _ => grant.port.zip(tool_grant.port).is_none_or(|(port, server_port)| port == server_port),
    }
}

/// Returns whether `grant` allows unchecked requests that a server may route like the path of `tool_grant`.
fn may_reach_path(grant: &Grant, tool_grant: &Grant) -> bool {
    if grant.is_mcp() {
        return false;
    }
    // With this option, `/a/**` matches `/a/../mcp`.
    if grant.options.contains(&GrantOption::LiteralPaths) {
        return true;
    }

    let prefix = literal_prefix(grant);
    let endpoint = literal_prefix(tool_grant);

    // Without its final slash, `/mcp` also stands for `/mcp.json`. The path `/` would then stand for every path.
    let is_root = tool_grant.path.as_deref() == Some("/");
    let endpoint = if is_root { &endpoint } else { endpoint.trim_end_matches('/') };
    endpoint.starts_with(&prefix) || prefix.starts_with(endpoint)
}

/// Returns the path up to its first wildcard, parameter or escape, in lower case. Any other path gets a final slash.
fn literal_prefix(grant: &Grant) -> String {
    let mut path = grant.path.as_deref().unwrap_or("/**").to_ascii_lowercase();
    match path.find(['*', ';', '%']) {
        Some(end) => path.truncate(end),
        None => path.push('/'),
    }

    path
}
