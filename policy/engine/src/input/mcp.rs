//! Model Context Protocol messages as policy input.

use std::sync::Arc;

/// The parts of an MCP message that rules match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct McpMessage {
    /// The JSON-RPC method, [`Self::RESPONSE`], [`Self::EMPTY`] or [`Self::UNPARSED`].
    pub method: Arc<str>,
    /// The tool, if the method is [`Self::CALL_TOOL`].
    pub tool: Option<Arc<str>>,
}

impl McpMessage {
    /// The method that calls a tool.
    pub const CALL_TOOL: &str = "tools/call";
    /// Stands for the method of the client's response to a request from the server.
    pub const RESPONSE: &str = "(response)";
    /// Stands for the method of an HTTP request without a body, which opens an event stream or ends a session.
    pub const EMPTY: &str = "(empty)";
    /// Stands for the method of a body that is malformed or too large. No tool rule allows it.
    pub const UNPARSED: &str = "(unparsed)";
    /// Maximum length of a method or a tool name in bytes. The specification recommends the same for tools.
    pub const MAX_NAME_LEN: usize = 128;

    /// Creates a message that calls no tool.
    pub fn new(method: &str) -> Self {
        Self { method: method.into(), tool: None }
    }

    /// Creates a call of `tool`.
    pub fn call(tool: &str) -> Self {
        Self { method: Self::CALL_TOOL.into(), tool: Some(tool.into()) }
    }

    /// Returns whether a message may have this method. Some gateways map methods to paths, so `..` is excluded.
    pub fn is_valid_method(text: &str) -> bool {
        (1..=Self::MAX_NAME_LEN).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-./:$".contains(&byte))
            && !text.contains("..")
    }

    /// Returns whether a message may name this tool.
    pub fn is_valid_tool(text: &str) -> bool {
        (1..=Self::MAX_NAME_LEN).contains(&text.len()) && !text.contains(char::is_control)
    }
}
