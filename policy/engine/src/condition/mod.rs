//! Rule conditions: the constraints and extra permissions of a rule, apart from its source and destination.
//!
//! ```text
//!   rules file --read--> RuleEntry --holds, checks--> reference evaluator, explain
//!       |                    +--satisfy, variations--> bundle test vectors
//!      keys --> schema
//! ```
//! Each condition is one module that implements all of the above. The rest of the crate iterates over [`ALL`] and never
//! names a condition. To add one, write the module, list it in [`ALL`], add its fields to [`RuleEntry`] and mirror it
//! in the Rego policy, `nova_policy::spec` and `nova_policy::review`. Property tests check that they agree.

mod filters;
mod icmp;
mod mcp;
mod methods;
mod paths;
mod source_range;
mod token;
mod upgrade;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Not;

use ipnet::IpNet;
use nova_model::yaml::{Map, Node, Reader};
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::decision::DecisionReason;
use crate::input::{FilteredContent, Input};
pub use icmp::IcmpEntry;
pub use mcp::McpEntry;
pub use paths::MAX_PATHS;
pub use token::TokenEntry;

/// All conditions, in the order that `explain` lists them.
pub const ALL: [&dyn Condition; 8] = [
    &source_range::SourceRange,
    &token::BearerToken,
    &icmp::Icmp,
    &methods::Methods,
    &paths::Paths,
    &upgrade::Upgrade,
    &mcp::Mcp,
    &filters::Filters,
];

/// A compiled rule, as read by the policy engines.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RuleEntry {
    /// Rule ID from the rules file.
    pub id: String,
    /// Order of preference, unique among the rules of a workload. The matching rule with the lowest rank wins.
    pub rank: u32,
    /// Set if the rule has no `http` block. It then matches every request and also allows opaque streams.
    #[serde(skip_serializing_if = "Not::not")]
    pub l4: bool,
    /// Allowed HTTP methods, or `*` for all.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub methods: StringSet,
    /// Paths that must match exactly.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub exact: StringSet,
    /// Path prefixes, each ending in `/`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub prefix: Vec<String>,
    /// Segment patterns that match paths of the same length.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub segs: Vec<Vec<String>>,
    /// Segment patterns that match the start of a longer path.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub segs_prefix: Vec<Vec<String>>,
    /// Whether paths with an encoded slash can match. If unset, they never do, regardless of the path patterns.
    #[serde(skip_serializing_if = "Not::not")]
    pub encoded_slash: bool,
    /// Whether double-encoded paths can match.
    #[serde(skip_serializing_if = "Not::not")]
    pub encoded_percent: bool,
    /// Whether paths with empty segments can match.
    #[serde(skip_serializing_if = "Not::not")]
    pub empty_segments: bool,
    /// Whether the upstream treats paths as opaque keys, so that paths accepted only by `CanonicalPath::literal` can
    /// match.
    #[serde(skip_serializing_if = "Not::not")]
    pub literal_paths: bool,
    /// Set if the rule edits its requests, so that it needs a canonical target even if it restricts no path. A
    /// credential, `mcp` and `refuses` imply this.
    #[serde(skip_serializing_if = "Not::not")]
    pub strict: bool,
    /// Audit mode: the requests of the pair that no rule matches are logged but allowed. See [`RuleEntry::audits`].
    #[serde(skip_serializing_if = "Not::not")]
    pub audit: bool,
    /// Name of the credential to inject, or empty for none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub credential: String,
    /// Additional restriction on the caller's source address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub src: Option<IpNet>,
    /// Requirements on the bearer token, in addition to its issuer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jwt: Option<TokenEntry>,
    /// Protocols that a request may upgrade to.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub upgrade: StringSet,
    /// Allowed MCP tools and methods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mcp: Option<Box<McpEntry>>,
    /// Content that a matching call must not have. As in a [`StringSet`], all values are `true`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub refuses: BTreeMap<FilteredContent, bool>,
    /// Allowed ICMP types and rate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub icmp: Option<IcmpEntry>,
}

impl RuleEntry {
    /// Returns whether the rule allows requests that it does not match. One with a credential never does.
    pub fn audits(&self) -> bool {
        self.audit && self.credential.is_empty() && !self.l4
    }

    /// Returns whether the rule's methods and paths match a request, whatever its other conditions require.
    pub(crate) fn matches_method_and_path(&self, request: &Input) -> bool {
        methods::Methods.holds(self, request) && paths::Paths.holds(self, request)
    }

    /// Returns whether only the rule's methods and paths depend on how a server interprets the request.
    pub fn is_lenient(&self) -> bool {
        let reads_request = !self.credential.is_empty() || self.mcp.is_some() || !self.refuses.is_empty();
        !reads_request && !self.strict
    }
}

/// A set of strings, encoded for Rego lookups as a map whose values are all `true`.
pub type StringSet = BTreeMap<String, bool>;

/// Parsing, evaluation and explanation of one rule condition.
pub trait Condition: Sync {
    /// Returns the block that holds this condition, and its keys in that block.
    fn keys(&self) -> (Block, &'static [Key]) {
        (Block::Rule, &[])
    }

    /// Parses the condition's keys into the rule. Called even if none of them is present.
    ///
    /// Returns `None` if a key is invalid, because silently dropping a condition would widen the rule.
    fn read(&self, _reader: &mut Reader<'_>, _map: &Map<'_>, _rule: &mut RuleEntry) -> Option<()> {
        Some(())
    }

    /// Returns a message and remedy if the condition is invalid for this rule and destination.
    fn validate(&self, _rule: &RuleEntry, _to: DestinationKind) -> Option<(String, &'static str)> {
        None
    }

    /// Returns the aspect of a call that the condition constrains.
    fn scope(&self) -> ConditionScope;

    /// Returns whether `input` satisfies the condition. Always true if the rule does not set it.
    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool;

    /// Returns the comparisons behind `holds` for `explain`, or none if the condition does not apply to `input`.
    fn checks(&self, rule: &RuleEntry, input: &Input) -> Vec<Check>;

    /// Returns a condition-specific denial reason for an input that no rule of the pair accepts.
    fn denial_reason(&self, _rules: &[&RuleEntry], _input: &Input) -> Option<DecisionReason> {
        None
    }

    /// Describes the setting, besides methods and paths, that a rule needs to allow this request.
    fn remedy(&self, _input: &Input) -> Option<String> {
        None
    }

    /// Modifies `input` so that it satisfies the condition.
    fn satisfy(&self, _rule: &RuleEntry, input: Input) -> Input {
        input
    }

    /// Returns variations of a matching input that differ in the property this condition checks.
    fn variations(&self, _rule: &RuleEntry, _matching: &Input) -> Vec<Input> {
        Vec::new()
    }

    /// Returns YAML snippets of the condition, for generating random rules.
    fn examples(&self) -> &'static [&'static str] {
        &[]
    }
}

/// A YAML mapping within a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Block {
    /// The top level of the rule.
    Rule,
    /// The rule's `from` block.
    From,
    /// The rule's `http` block.
    Http,
}

/// A key in the rules file.
pub struct Key {
    /// Key as written in a rules file.
    pub name: &'static str,
    /// Returns the JSON Schema of the value.
    pub schema: fn() -> Json,
}

/// The kinds of destination that conditions distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DestinationKind {
    /// Another workload.
    Workload,
    /// An external host.
    External,
    /// ICMP to an address range.
    Icmp,
}

/// The aspect of a call that a condition constrains, which determines the effect of a mismatch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConditionScope {
    /// On mismatch, the rule does not belong to this source and destination pair.
    Pair,
    /// On mismatch, the rule does not match the request. Not checked for connections or opaque streams.
    Request,
}

/// The result of one comparison between a rule and an input, as shown by `explain`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Check {
    /// Name of the compared property, such as `method`.
    pub test: &'static str,
    /// Value required by the rule.
    pub expected: String,
    /// Value in the input, or `(none)`.
    pub actual: String,
    /// Whether the comparison succeeded.
    pub ok: bool,
}

impl Check {
    /// Records the expected and actual value of one test, and whether it passed.
    pub fn new(test: &'static str, expected: impl Into<String>, actual: Option<&str>, ok: bool) -> Self {
        Self { test, expected: expected.into(), actual: actual.unwrap_or("(none)").to_owned(), ok }
    }
}

impl Block {
    /// Returns the keys of all conditions in this block.
    pub fn keys(self) -> impl Iterator<Item = &'static Key> {
        ALL.iter().map(|condition| condition.keys()).filter(move |(block, _)| *block == self).flat_map(|(_, keys)| keys)
    }

    /// Reads the block as a map that may contain the condition keys and `base_keys`.
    pub fn map<'n>(self, reader: &mut Reader<'_>, node: &'n Node, base_keys: &[&'static str]) -> Option<Map<'n>> {
        let label = match self {
            Self::Rule => "the rule",
            Self::From => "from",
            Self::Http => "http",
        };
        let keys: Vec<&str> = base_keys.iter().copied().chain(self.keys().map(|key| key.name)).collect();
        reader.map(node, label, &keys)
    }

    /// Parses all conditions in this block. Returns `None` if any is invalid.
    pub fn read(self, reader: &mut Reader<'_>, map: &Map<'_>, rule: &mut RuleEntry) -> Option<()> {
        let conditions = ALL.iter().filter(|condition| condition.keys().0 == self);
        conditions.map(|condition| condition.read(reader, map, rule)).fold(Some(()), Option::and)
    }
}

/// Returns whether all conditions in `scope` hold.
pub fn all_hold(scope: ConditionScope, rule: &RuleEntry, input: &Input) -> bool {
    ALL.iter().filter(|condition| condition.scope() == scope).all(|condition| condition.holds(rule, input))
}

/// Returns the checks of all conditions in `scope`.
pub fn checks(scope: ConditionScope, rule: &RuleEntry, input: &Input) -> impl Iterator<Item = Check> {
    ALL.iter().filter(move |condition| condition.scope() == scope).flat_map(|condition| condition.checks(rule, input))
}

/// An address in TEST-NET-1 (RFC 5737) that no rule is expected to match.
pub const UNMATCHED_ADDR: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// Parses a non-empty list of strings. Returns `None` if it is empty or any item is invalid.
pub fn parse_string_set<E: Display>(
    reader: &mut Reader<'_>,
    node: &Node,
    label: &str,
    max: usize,
    remedy: &str,
    parse: fn(&str) -> Result<(), E>,
) -> Option<StringSet> {
    let mut set = StringSet::new();
    let mut valid = true;
    for node in reader.list(node, label, max) {
        match reader.parse_with(node, label, remedy, |text| parse(text).map(|()| text.to_owned())) {
            Some(value) => _ = set.insert(value, true),
            None => valid = false,
        }
    }

    if node.value.is_empty_list() {
        reader.fail(node.position, format!("{label} is empty: the rule allows nothing"), remedy);
    }

    (valid && !set.is_empty()).then_some(set)
}

fn set_contains(set: &StringSet, value: &str) -> bool {
    set.get(value).copied().unwrap_or(false)
}

fn join<T: Display>(items: impl IntoIterator<Item = T>, separator: &str) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(separator)
}
