//! Proposals for calls to a destination with MCP tool rules.

use anyhow::ensure;
use nova_audit::NetworkRecord;
use nova_daemon::audit::LogReader;
use nova_engine::input::Input;
use nova_local::rules::mcp::names_server;
use nova_local_api::{Grant, Workload};

use super::event::Event;

/// A destination of one workload.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ServerKey {
    tenant: String,
    workload: String,
    host: String,
    port: Option<u16>,
}

/// Refuses to propose an ordinary grant for a request to an MCP server, if it may carry a message to another path.
pub(super) fn check_other_path(input: &Input) -> anyhow::Result<()> {
    ensure!(
        !may_hide_message(input),
        "the MCP server may accept any tool on this path; if it does not, use nova allow --only 'METHOD /PATH'"
    );
    Ok(())
}

/// Applies [`check_other_path`] if `caller` has a tool grant for the destination of `proposed`.
pub(super) fn check_against_grants(proposed: &Grant, input: &Input, caller: &Workload) -> anyhow::Result<()> {
    let has_tool_grant = caller.grants.iter().any(|grant| grant.is_mcp() && names_server(proposed, grant));
    if has_tool_grant { check_other_path(input) } else { Ok(()) }
}

/// Applies [`check_other_path`] if `logs` have an MCP message for the same destination. The rules of a cluster, or of a
/// removed workload, are not known.
pub(super) fn check_against_logs(event: &Event, input: &Input, logs: &[LogReader]) -> anyhow::Result<()> {
    if !may_hide_message(input) {
        return Ok(());
    }

    let server = server_key(event);
    let is_message = |other: &Event| !other.network().mcp_method.is_empty() && server_key(other) == server;
    match event.newest_for_host(logs, is_message)? {
        Some(_) => check_other_path(input),
        None => Ok(()),
    }
}

/// Identifies the workload that recorded `event`, and the destination of the call.
pub(super) fn server_key(event: &Event) -> ServerKey {
    let NetworkRecord { tenant, workload, dest_host, dest_port, .. } = event.network();
    ServerKey { tenant: tenant.clone(), workload: workload.clone(), host: dest_host.clone(), port: *dest_port }
}

/// Limits `grant` to the tool or the MCP method of a request, if it has one.
pub(super) fn copy_message(grant: &mut Grant, input: &Input) -> anyhow::Result<()> {
    let Some(name) = input.mcp_tool().or(input.mcp_method()) else { return Ok(()) };

    // The guest chose the name, which could be `*` or a list.
    let is_literal = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-./:".contains(&byte));
    ensure!(is_literal, "the MCP tool or method cannot be written as an exact grant");

    let names = if input.mcp_tool().is_some() { &mut grant.tools } else { &mut grant.mcp_methods };
    names.insert(name.to_owned());
    Ok(())
}

/// Returns whether two grants differ at most in their tools and MCP methods.
pub(super) fn is_same_endpoint(grant: &Grant, other: &Grant) -> bool {
    let with_other_names =
        Grant { tools: other.tools.clone(), mcp_methods: other.mcp_methods.clone(), ..grant.clone() };
    grant.is_mcp() && other.is_mcp() && with_other_names == *other
}

fn may_hide_message(input: &Input) -> bool {
    let is_read = matches!(input.method(), Some("GET" | "HEAD")) && input.upgrade().is_none();
    !is_read && input.mcp_method().is_none()
}
