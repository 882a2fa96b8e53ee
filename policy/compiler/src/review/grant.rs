//! A compiled rule as parsed for review. Fields unknown to this build are kept verbatim.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use nova_bundle::canonical::Json;
use nova_engine::condition::{ConditionScope, FieldEffect, ReviewField, find_field};
use nova_engine::path::{Ambiguity, CanonicalPath};
use nova_engine::risk::RiskKind;

use super::pattern::CompiledPattern;

/// Read-only methods. All others, including unknown ones, count as writes.
const READ_METHODS: [&str; 3] = ["GET", "HEAD", "OPTIONS"];

/// The access that one rule grants to a pair.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) id: String,
    pub(super) rank: u64,
    pub(super) l4: bool,
    pub(super) methods: BTreeSet<String>,
    pub(super) paths: Vec<CompiledPattern>,
    pub(super) audit: bool,
    pub(super) credential: String,
    /// Conditions, extra permissions and unknown fields, as canonical JSON.
    pub(super) other_fields: BTreeMap<String, String>,
    /// The dial target of an egress rule.
    pub(super) target: GrantTarget,
}

/// The dial settings of a rule, without the fields that identify the destination.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GrantTarget {
    pub(super) fields: BTreeMap<String, String>,
    /// Address ranges that the name may resolve to.
    pub(super) addresses: Vec<IpNet>,
}

impl Grant {
    pub(super) fn from_json(fields: &BTreeMap<String, Json>) -> Self {
        let mut grant = Self::default();
        for (name, value) in fields {
            if !grant.parse_field(name, value) {
                grant.other_fields.insert(name.clone(), value.to_canonical());
            }
        }
        grant
    }

    /// Parses one field. Returns `false` if its name or shape is not recognized.
    fn parse_field(&mut self, name: &str, value: &Json) -> bool {
        match (name, value) {
            ("id", Json::String(text)) => self.id.clone_from(text),
            ("rank", Json::Number(text)) => match text.parse() {
                Ok(rank) => self.rank = rank,
                Err(_) => return false,
            },
            ("l4", Json::Bool(value)) => self.l4 = *value,
            ("audit", Json::Bool(value)) => self.audit = *value,
            ("credential", Json::String(text)) => self.credential.clone_from(text),
            (_, Json::Bool(false)) if find_field(name).is_some() => {}
            ("methods", Json::Object(map)) => match enabled_keys(map) {
                Some(names) => self.methods.extend(names),
                None => return false,
            },
            ("exact", Json::Object(map)) => match enabled_keys(map) {
                Some(names) => self.paths.extend(names.into_iter().map(CompiledPattern::Exact)),
                None => return false,
            },
            ("prefix", _) => match parse_strings(value) {
                // The compiler never emits a prefix that ends mid-segment, and it could not be compared correctly.
                Some(strings) if strings.iter().all(|text| text.starts_with('/') && text.ends_with('/')) => {
                    self.paths.extend(strings.into_iter().map(CompiledPattern::Prefix));
                }
                _ => return false,
            },
            ("segs" | "segs_prefix", Json::Array(values)) => {
                let lists: Option<Vec<_>> = values.iter().map(parse_strings).collect();
                let Some(lists) = lists else { return false };
                let path = if name == "segs" { CompiledPattern::Segments } else { CompiledPattern::SegmentsPrefix };
                self.paths.extend(lists.into_iter().map(path));
            }
            _ => return false,
        }
        true
    }

    /// Returns the write methods, which include `*`.
    pub(super) fn write_methods(&self) -> BTreeSet<&str> {
        self.methods.iter().map(String::as_str).filter(|name| !READ_METHODS.contains(name)).collect()
    }

    pub(super) fn has_method(&self, name: &str) -> bool {
        self.l4 || self.methods.contains("*") || self.methods.contains(name)
    }

    /// Returns whether the rule allows every ambiguity in `path` and matches all of its other interpretations.
    pub(super) fn allows_ambiguities_in(&self, path: &str) -> bool {
        let alternates = CanonicalPath::parse(path.as_bytes()).ok().and_then(|path| path.alternates().cloned());
        let mut alternates = alternates.iter().flat_map(|alternates| alternates.values()).flatten();
        Ambiguity::all_in(path).all(|ambiguity| self.other_fields.contains_key(ambiguity.option()))
            && alternates.all(|path| self.covers_path(&CompiledPattern::Exact(path.clone())))
    }

    pub(super) fn covers_path(&self, path: &CompiledPattern) -> bool {
        self.l4 || self.paths.iter().any(|own| own.covers(path))
    }

    /// Returns whether this rule has no condition that `other` lacks, and all of its extra permissions.
    pub(super) fn is_as_open_as(&self, other: &Self) -> bool {
        let names: BTreeSet<&String> = self.other_fields.keys().chain(other.other_fields.keys()).collect();
        names.into_iter().all(|name| self.is_as_open_in(name, other))
    }

    fn is_as_open_in(&self, name: &str, other: &Self) -> bool {
        let field_info = find_field(name);
        let has_effect = |effect| field_info.is_some_and(|(_, field)| field.effect == effect);
        match (self.other_fields.get(name), other.other_fields.get(name)) {
            (own, theirs) if own == theirs => true,
            (None, Some(_)) => has_effect(FieldEffect::Narrows),
            (Some(_), None) => has_effect(FieldEffect::Widens),
            (Some(own), Some(theirs)) => field_info.is_some_and(|(condition, _)| condition.covers(own, theirs)),
            (None, None) => true,
        }
    }

    /// Returns whether this rule's `field` allows a request that needs `value`, or that does not involve the field if
    /// `None`.
    pub(super) fn allows_field_value(&self, field: &ReviewField, value: Option<&str>) -> bool {
        let covers =
            |own: &String, value| find_field(field.name).is_some_and(|(condition, _)| condition.covers(own, value));
        let own = self.other_fields.get(field.name);
        let is_covered = value.is_some_and(|value| own.is_some_and(|own| own == value || covers(own, value)));
        match field.effect {
            FieldEffect::Narrows => own.is_none() || is_covered,
            FieldEffect::Widens => value.is_none() || self.l4 || is_covered,
        }
    }

    /// Returns a risk for each field in which `other` is more permissive.
    pub(super) fn widenings<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (RiskKind, String, String)> + 'a {
        let names: BTreeSet<&String> = self.other_fields.keys().chain(other.other_fields.keys()).collect();
        names.into_iter().filter(move |name| !self.is_as_open_in(name, other)).map(move |name| {
            let text = |value: &String| format!("{name}: {value}");
            let text = |side: &Self| side.other_fields.get(name).map_or_else(|| "(none)".to_owned(), text);
            (risk_kind(name), text(self), text(other))
        })
    }

    /// Returns a risk for each field that grants more than plain requests, for rules of a new pair.
    pub(super) fn extra_permissions(&self) -> impl Iterator<Item = (RiskKind, String)> + '_ {
        let grants_more = |name: &str| find_field(name).is_none_or(|(_, field)| field.effect == FieldEffect::Widens);
        let widening = self.other_fields.iter().filter(move |(name, _)| grants_more(name));
        widening.map(|(name, value)| (risk_kind(name), format!("{name}: {value}")))
    }

    /// Returns whether the rule allows would-be denials, provided that all other rules of the pair do.
    pub(super) fn is_audit_only(&self) -> bool {
        self.audit && self.credential.is_empty() && !self.has_condition_in(ConditionScope::Supervisor)
    }

    /// Returns whether the rule applies to only some callers of the pair.
    pub(super) fn is_conditional(&self) -> bool {
        self.has_condition_in(ConditionScope::Pair)
    }

    fn has_condition_in(&self, scope: ConditionScope) -> bool {
        self.other_fields.keys().filter_map(|name| find_field(name)).any(|(condition, _)| condition.scope() == scope)
    }

    pub(super) fn methods_text(&self) -> String {
        if self.l4 { "any (no http block)".to_owned() } else { join(&self.methods) }
    }
}

fn risk_kind(field: &str) -> RiskKind {
    find_field(field).map_or(RiskKind::UnknownDifference, |(_, field)| field.risk)
}

fn enabled_keys(map: &BTreeMap<String, Json>) -> Option<Vec<String>> {
    let mut names = Vec::new();
    for (name, value) in map {
        match value {
            Json::Bool(true) => names.push(name.clone()),
            Json::Bool(false) => {}
            _ => return None,
        }
    }
    Some(names)
}

fn parse_strings(list: &Json) -> Option<Vec<String>> {
    let Json::Array(values) = list else { return None };
    let text = |item: &Json| if let Json::String(text) = item { Some(text.clone()) } else { None };
    values.iter().map(text).collect()
}

pub(super) fn join<I: IntoIterator<Item = S>, S: ToString>(values: I) -> String {
    values.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}
