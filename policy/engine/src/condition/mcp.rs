//! The `mcp` condition: the tools and methods that a caller may use on a Model Context Protocol server.
//!
//! Other rules only add access, but a *tool rule* also *displaces* each rule of its pair that could reach its paths. It
//! displaces the whole rule, because many servers serve the same tools on further paths, or on every path.

use std::collections::BTreeSet;

use nova_model::yaml::{Map, Reader};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    Block, Check, Condition, ConditionScope, DestinationKind, Key, RuleEntry, StringSet, join, parse_string_set,
    set_contains,
};
use crate::input::{Input, McpMessage};

/// The ports on which a public host is assumed to serve the same site.
pub const WEB_PORTS: [u16; 2] = [80, 443];

const MAX_NAMES: usize = 256;
/// Each path of a tool rule is compared with every path of the pair's other rules.
const MAX_PATHS: usize = 8;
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
    /// Lower-case prefixes of all spellings of the rule's paths.
    pub reserved: BTreeSet<String>,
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

    /// Returns whether `other` grants nothing where this tool rule applies.
    pub fn displaces(&self, other: &RuleEntry) -> bool {
        if other.mcp.is_some() {
            return false;
        }

        // The first allows requests that it does not match, and the second matches `/a/../mcp`.
        other.audit || other.literal_paths || folded_prefixes(other).iter().any(|prefix| self.overlaps(prefix))
    }

    fn overlaps(&self, prefix: &str) -> bool {
        self.reserved.iter().any(|reserved| reserved.starts_with(prefix) || prefix.starts_with(reserved))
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
        if map.get("http").is_none() {
            reader.fail(node.position, "mcp needs an http block", "add `http: { paths: [/mcp] }`");
            return None;
        }

        let mut entry = McpEntry { reserved: reserved_prefixes(rule), ..McpEntry::default() };
        if let Some(list) = block.get("tools") {
            let remedy = "list whole tool names, or \"*\" for all";
            entry.tools = parse_string_set(reader, list, ("tools", MAX_NAMES), remedy, validate_tool)?;
        }
        if let Some(list) = block.get("methods") {
            let remedy = "list methods such as resources/read";
            entry.methods = parse_string_set(reader, list, ("methods", MAX_NAMES), remedy, validate_method)?;
        }

        if entry.tools.is_empty() && entry.methods.is_empty() {
            reader.fail(node.position, "mcp has neither tools nor methods", "add `tools: [search]`");
            return None;
        }

        rule.mcp = Some(Box::new(entry));
        Some(())
    }

    fn validate(&self, rule: &RuleEntry, _: DestinationKind) -> Option<(String, &'static str)> {
        let entry = rule.mcp.as_ref()?;
        if entry.reserved.len() > MAX_PATHS {
            return Some((format!("a tool rule has at most {MAX_PATHS} paths"), "split the rule"));
        }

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

/// Drops the final slashes, so that `/mcp` also reserves `/mcp;x` and `/mcp.json`. The exact path `/` keeps them, or it
/// would reserve every path.
fn reserved_prefixes(rule: &RuleEntry) -> BTreeSet<String> {
    let trim = |prefix: String| if prefix == "//" { prefix } else { prefix.trim_end_matches('/').to_owned() };
    folded_prefixes(rule).into_iter().map(trim).collect()
}

/// Returns the text before each path's first wildcard, parameter or escape, in lower case. An exact path gets a final
/// slash. Mirrors `literal_prefixes` and `folded` in the Rego.
fn folded_prefixes(rule: &RuleEntry) -> Vec<String> {
    if rule.l4 {
        return vec![String::new()];
    }

    let mut prefixes = rule.prefix.clone();
    prefixes.extend(rule.exact.keys().map(|path| format!("{path}/")));
    prefixes.extend(rule.segs.iter().chain(&rule.segs_prefix).map(|pattern| before_wildcard(pattern)));

    for prefix in &mut prefixes {
        prefix.truncate(prefix.find([';', '%']).unwrap_or(prefix.len()));
        prefix.make_ascii_lowercase();
    }
    prefixes
}

fn before_wildcard(pattern: &[String]) -> String {
    match pattern.iter().position(|segment| segment == "*") {
        Some(first @ 1..) => format!("/{}/", pattern[..first].join("/")),
        _ => String::new(),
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
