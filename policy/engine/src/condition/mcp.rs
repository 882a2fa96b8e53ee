//! The `mcp` condition: the tools and methods that a caller may use on a Model Context Protocol server.

use nova_model::yaml::{Map, Reader};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    Block, Check, Condition, ConditionScope, DestinationKind, Key, RuleEntry, StringSet, join, parse_string_set,
    set_contains,
};
use crate::input::{Input, McpMessage};

const MAX_NAMES: usize = 256;
const ANY_TOOL: &str = "*";
const NOTIFICATION_PREFIX: &str = "notifications/";
/// The methods that every tool rule allows, besides notifications.
const SESSION_METHODS: [&str; 11] = [
    McpMessage::EMPTY,
    McpMessage::RESPONSE,
    "initialize",
    "logging/setLevel",
    "ping",
    "prompts/list",
    "resources/list",
    "resources/templates/list",
    "server/discover",
    "subscriptions/listen",
    "tools/list",
];

const KEYS: [Key; 1] = [Key {
    name: "mcp",
    schema: || {
        let names = json!({"type": "array", "minItems": 1, "maxItems": MAX_NAMES, "items": {"type": "string"}});
        json!({
            "type": "object", "additionalProperties": false, "minProperties": 1,
            "properties": {"tools": names, "methods": names},
        })
    },
}];

/// The MCP permissions of a rule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct McpEntry {
    /// Allowed tools, or `*` for all.
    pub tools: StringSet,
    /// Allowed JSON-RPC methods, besides those that every session needs.
    pub methods: StringSet,
}

pub(super) struct Mcp;

impl McpEntry {
    /// Returns whether the rule allows calls of `tool`.
    pub fn allows_tool(&self, tool: &str) -> bool {
        set_contains(&self.tools, tool) || set_contains(&self.tools, ANY_TOOL)
    }

    /// Returns whether the rule allows every message with this method.
    pub fn allows_method(&self, method: &str) -> bool {
        SESSION_METHODS.contains(&method)
            || method.starts_with(NOTIFICATION_PREFIX)
            || set_contains(&self.methods, method)
    }

    fn allows(&self, input: &Input) -> bool {
        match input.mcp_method() {
            Some(McpMessage::CALL_TOOL) => input.mcp_tool().is_some_and(|tool| self.allows_tool(tool)),
            Some(method) => self.allows_method(method),
            None => false,
        }
    }
}

impl Condition for Mcp {
    fn keys(&self) -> (Block, &'static [Key]) {
        (Block::Rule, &KEYS)
    }

    fn read(&self, reader: &mut Reader<'_>, map: &Map<'_>, rule: &mut RuleEntry) -> Option<()> {
        let Some(node) = map.get("mcp") else { return Some(()) };
        let block = reader.map(node, "mcp", &["tools", "methods"])?;
        let Some(http) = map.get("http") else {
            reader.fail(node.position, "mcp needs an http block", "add `http: { paths: [/mcp] }`");
            return None;
        };

        // A tool rule allows GET and DELETE without a body, which on other paths are ordinary API calls.
        if reader.any_map(http, "http")?.get("paths").is_none() {
            reader.fail(http.position, "mcp needs paths", "add the server's endpoint, as in `paths: [/mcp]`");
            return None;
        }

        let mut entry = McpEntry::default();
        if let Some(list) = block.get("tools") {
            let remedy = "list whole tool names, or \"*\" for all";
            entry.tools = parse_string_set(reader, list, "tools", MAX_NAMES, remedy, validate_tool)?;
        }
        if let Some(list) = block.get("methods") {
            let remedy = "list methods such as resources/read";
            entry.methods = parse_string_set(reader, list, "methods", MAX_NAMES, remedy, validate_method)?;
        }

        if entry.tools.is_empty() && entry.methods.is_empty() {
            reader.fail(node.position, "mcp has neither tools nor methods", "add `tools: [search]`");
            return None;
        }

        rule.mcp = Some(Box::new(entry));
        Some(())
    }

    fn validate(&self, rule: &RuleEntry, _: DestinationKind) -> Option<(String, &'static str)> {
        rule.mcp.as_ref()?;

        let (message, remedy) = if !rule.upgrade.is_empty() {
            ("MCP tools cannot be checked inside a WebSocket", "remove upgrade")
        } else if rule.audit {
            ("a tool rule has no audit mode", "remove audit; `tools: [\"*\"]` allows and logs every tool")
        } else if rule.literal_paths {
            ("literal_paths does not apply to an MCP server", "remove it")
        } else if !set_contains(&rule.methods, "POST") && !set_contains(&rule.methods, "*") {
            ("MCP messages need the method POST", "add POST, or omit the HTTP methods")
        } else {
            return None;
        };
        Some((message.to_owned(), remedy))
    }

    fn scope(&self) -> ConditionScope {
        ConditionScope::Request
    }

    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool {
        rule.mcp.as_ref().is_none_or(|entry| input.method_override().is_none() && entry.allows(input))
    }

    fn checks(&self, rule: &RuleEntry, input: &Input) -> Vec<Check> {
        let Some(entry) = &rule.mcp else { return Vec::new() };
        let ok = self.holds(rule, input);

        let check = if input.method_override().is_some() {
            Check::new("mcp", "no method override", input.method_override(), ok)
        } else if input.mcp_tool().is_some() {
            Check::new("mcp_tool", join(entry.tools.keys(), ", "), input.mcp_tool(), ok)
        } else {
            let methods = entry.methods.keys().map(String::as_str).chain(["a session method"]);
            Check::new("mcp_method", join(methods, ", "), input.mcp_method(), ok)
        };
        vec![check]
    }

    fn satisfy(&self, rule: &RuleEntry, input: Input) -> Input {
        let Some(entry) = &rule.mcp else { return input };
        match entry.tools.keys().next() {
            Some(tool) => input.with_mcp(&McpMessage::call(tool)),
            None => input.with_mcp(&McpMessage::new("ping")),
        }
    }

    fn variations(&self, rule: &RuleEntry, matching: &Input) -> Vec<Input> {
        if rule.mcp.is_none() {
            return Vec::new();
        }

        let messages =
            [McpMessage::call("no-such-tool"), McpMessage::new("initialize"), McpMessage::new("resources/read")];
        messages.iter().map(|message| matching.clone().with_mcp(message)).collect()
    }
}

fn validate_tool(text: &str) -> Result<(), &'static str> {
    if text != ANY_TOOL && text.contains('*') {
        return Err("tool names are matched exactly, so '*' must stand alone");
    }
    if McpMessage::is_valid_tool(text) { Ok(()) } else { Err("expected a tool name of 1 to 128 bytes") }
}

fn validate_method(text: &str) -> Result<(), &'static str> {
    if text.eq_ignore_ascii_case(McpMessage::CALL_TOOL) {
        return Err("list the tools instead of tools/call");
    }
    if McpMessage::is_valid_method(text) { Ok(()) } else { Err("not an MCP method name") }
}
