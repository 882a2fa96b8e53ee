//! Proposals for calls to a destination with MCP tool rules.

use anyhow::ensure;
use nova_engine::input::Input;
use nova_proto::local::Grant;

use super::event::Event;

/// Refuses to propose an ordinary grant for a request that may carry an MCP message to another path of the server.
pub(super) fn check_other_path(event: &Event, input: &Input) -> anyhow::Result<()> {
    let is_read = matches!(input.method(), Some("GET" | "HEAD")) && input.upgrade().is_none();
    ensure!(
        event.reason() != "mcp_mismatch" || input.mcp_method().is_some() || is_read,
        "the MCP server may accept any tool on this path; if it does not, use nova allow --only 'METHOD /PATH'"
    );
    Ok(())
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
