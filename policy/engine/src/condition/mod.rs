//! What a rule asks of a call beside its two sides, and what it grants beyond methods and paths.
//!
//! ```text
//!   rules file --read--> RuleEntry --holds, tests--> judge, explain
//!       |                    |  +--inside, outside--> vectors of bundles
//!      keys --> schema       +--members--> review
//! ```
//! A condition is one module with all of that. The rest of the crate goes over [`ALL`] and knows none by name. A new one is a
//! module, its line in that list and its members of [`RuleEntry`]; and a line of Rego, which the property tests hold to it.

mod icmp;
mod methods;
mod needs;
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
use crate::input::Input;
use crate::risk::Kind;

pub use icmp::IcmpEntry;
pub use paths::MAX_PATHS;
pub use token::TokenEntry;

/// Every condition, in the order in which `explain` lists them.
pub const ALL: [&dyn Condition; 7] = [
    &source_range::SourceRange,
    &token::BearerToken,
    &icmp::Icmp,
    &methods::Methods,
    &paths::Paths,
    &upgrade::Upgrade,
    &needs::RequiredFeatures,
];

/// One rule as the engines read it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RuleEntry {
    /// Rule id.
    pub id: String,
    /// Position in the rules file; unique in the bundle; the lowest one that matches wins.
    pub rank: u32,
    /// No `http` block: matches every request and grants opaque bytes.
    #[serde(skip_serializing_if = "Not::not")]
    pub l4: bool,
    /// Methods, or `*`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub methods: StringSet,
    /// Exact paths.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub exact: StringSet,
    /// Path prefixes, each ends in `/`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub prefix: Vec<String>,
    /// Patterns with as many segments as the path.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub segs: Vec<Vec<String>>,
    /// Patterns with fewer segments than the path.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub segs_prefix: Vec<Vec<String>>,
    /// Requests with an escaped slash in the path match too. Without it no rule matches one, whatever its paths say.
    #[serde(skip_serializing_if = "Not::not")]
    pub encoded_slash: bool,
    /// The same for an escape that is escaped itself.
    #[serde(skip_serializing_if = "Not::not")]
    pub encoded_percent: bool,
    /// The same for an empty segment.
    #[serde(skip_serializing_if = "Not::not")]
    pub empty_segments: bool,
    /// The server treats paths as opaque keys, so requests that only [`crate::path::CanonicalPath::literal`] parses match too.
    #[serde(skip_serializing_if = "Not::not")]
    pub literal_paths: bool,
    /// Audit mode.
    #[serde(skip_serializing_if = "Not::not")]
    pub audit: bool,
    /// Name of the credential to inject.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub credential: String,
    /// Source range the caller must also come from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub src: Option<IpNet>,
    /// What a token must say, beside its issuer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jwt: Option<TokenEntry>,
    /// Protocols a request may change to.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub upgrade: StringSet,
    /// What may be sent by ICMP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub icmp: Option<IcmpEntry>,
    /// What the supervisor must be able to do; the rule grants nothing to one that does not say so in `can`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<String>,
}

/// A set of words as Rego looks things up: each is `true`.
pub type StringSet = BTreeMap<String, bool>;

/// Everything about one condition.
pub trait Condition: Sync {
    /// The block of a rule that it is written in, and its keys there.
    fn keys(&self) -> (Block, &'static [Key]) {
        (Block::Rule, &[])
    }

    /// Reads its keys, also when none of them is there. `None` when one cannot be read: a rule must never lose a condition and
    /// become wider.
    fn read(&self, _reader: &mut Reader<'_>, _map: &Map<'_>, _rule: &mut RuleEntry) -> Option<()> {
        Some(())
    }

    /// Why it cannot stand in such a rule, and the remedy.
    fn validate(&self, _rule: &RuleEntry, _to: DestinationKind) -> Option<(String, &'static str)> {
        None
    }

    /// What it asks about.
    fn scope(&self) -> ConditionScope;

    /// Whether it lets the input through; a rule without the condition lets everything through.
    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool;

    /// The same for people; nothing when it asks nothing of this input.
    fn checks(&self, rule: &RuleEntry, input: &Input) -> Vec<Check>;

    /// The reason of a denial when none of the rules of a pair accepts the input, if the condition has one of its own.
    fn denial_reason(&self, _rules: &[&RuleEntry], _input: &Input) -> Option<DecisionReason> {
        None
    }

    /// What a rule must have beside methods and paths to grant what this request asks for.
    fn remedy(&self, _input: &Input) -> Option<String> {
        None
    }

    /// Its members of the compiled data that a review knows how to compare; a change of any other one is a risk.
    fn fields(&self) -> &'static [ReviewField] {
        &[]
    }

    /// Whether one value of its member, in JSON, lets through all that another one does. Sets of words contain each other.
    fn covers(&self, own: &str, other: &str) -> bool {
        let read = |text| serde_json::from_str::<StringSet>(text).ok();
        read(own).zip(read(other)).is_some_and(|(own, other)| other.keys().all(|value| set_contains(&own, value)))
    }

    /// The input, changed so that it lets it through.
    fn satisfy(&self, _rule: &RuleEntry, input: Input) -> Input {
        input
    }

    /// Inputs that differ from one inside in what this condition asks about.
    fn variations(&self, _rule: &RuleEntry, _matching: &Input) -> Vec<Input> {
        Vec::new()
    }

    /// How it may be written in its block, for random rules.
    fn examples(&self) -> &'static [&'static str] {
        &[]
    }
}

/// A block of a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Block {
    /// The rule itself.
    Rule,
    /// `from`
    From,
    /// `http`
    Http,
}

/// A key of a rules file.
pub struct Key {
    pub name: &'static str,
    /// What JSON Schema says about its value.
    pub schema: fn() -> Json,
}

/// Who is called, as far as conditions care.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DestinationKind {
    Workload,
    External,
    /// Addresses that are pinged.
    Icmp,
}

/// What a condition asks about, which says what it means that it does not hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConditionScope {
    /// The pair: the rule is none of this pair.
    Pair,
    /// The request: the rule does not match it. Connections and opaque bytes are not asked.
    Request,
    /// The supervisor: the rule grants nothing, but it still belongs to the pair.
    Supervisor,
}

/// A member of [`RuleEntry`] as a review compares it.
pub struct ReviewField {
    pub name: &'static str,
    pub effect: FieldEffect,
    /// The risk that it is when the rule grants more because of it.
    pub risk: Kind,
}

/// What a member does to what its rule grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldEffect {
    /// The rule grants less with it.
    Narrows,
    /// The rule grants more with it than methods and paths.
    Widens,
}

/// One test of one rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Check {
    /// What is compared.
    pub test: &'static str,
    /// What the rule wants.
    pub wanted: String,
    /// What the input has.
    pub got: String,
    /// Whether it passed.
    pub ok: bool,
}

impl Check {
    pub fn new(test: &'static str, wanted: impl Into<String>, got: Option<&str>, ok: bool) -> Self {
        Self { test, wanted: wanted.into(), got: got.unwrap_or("(none)").to_owned(), ok }
    }
}

impl Block {
    /// The keys of the conditions in this block.
    pub fn keys(self) -> impl Iterator<Item = &'static Key> {
        ALL.iter().map(|condition| condition.keys()).filter(move |(block, _)| *block == self).flat_map(|(_, keys)| keys)
    }

    /// The block as a map; `own` are its keys that belong to no condition.
    pub fn map<'n>(self, reader: &mut Reader<'_>, node: &'n Node, base_keys: &[&'static str]) -> Option<Map<'n>> {
        let label = match self {
            Self::Rule => "the rule",
            Self::From => "from",
            Self::Http => "http",
        };
        let keys: Vec<&str> = base_keys.iter().copied().chain(self.keys().map(|key| key.name)).collect();
        reader.map(node, label, &keys)
    }

    /// Reads the conditions in this block. `None` when one cannot be read.
    pub fn read(self, reader: &mut Reader<'_>, map: &Map<'_>, rule: &mut RuleEntry) -> Option<()> {
        let conditions = ALL.iter().filter(|condition| condition.keys().0 == self);
        conditions.map(|condition| condition.read(reader, map, rule)).fold(Some(()), Option::and)
    }
}

/// Whether all conditions about this hold.
pub fn all_hold(scope: ConditionScope, rule: &RuleEntry, input: &Input) -> bool {
    ALL.iter().filter(|condition| condition.scope() == scope).all(|condition| condition.holds(rule, input))
}

/// What all conditions about this ask, for people.
pub fn checks(scope: ConditionScope, rule: &RuleEntry, input: &Input) -> impl Iterator<Item = Check> {
    ALL.iter().filter(move |condition| condition.scope() == scope).flat_map(|condition| condition.checks(rule, input))
}

/// The condition of a member of the compiled data.
pub fn find_field(name: &str) -> Option<(&'static dyn Condition, &'static ReviewField)> {
    let lookup = |condition: &&'static dyn Condition| {
        Some((*condition, condition.fields().iter().find(|field| field.name == name)?))
    };
    ALL.iter().find_map(lookup)
}

/// A documentation address that no rule names.
pub const UNMATCHED_ADDR: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// A list of words that is not empty; `None` when one of them is wrong.
pub fn parse_string_set(
    reader: &mut Reader<'_>,
    node: &Node,
    (label, max): (&str, usize),
    remedy: &str,
    parse: fn(&str) -> Result<(), &'static str>,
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

/// Whether the word is in the set.
fn set_contains(set: &StringSet, value: &str) -> bool {
    set.get(value).copied().unwrap_or(false)
}

fn join<T: Display>(items: impl IntoIterator<Item = T>, separator: &str) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(separator)
}
