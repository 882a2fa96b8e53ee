//! Detects changes in the winning rule for requests that both bundles allow.
//!
//! The lowest rank wins, so adding, removing, widening or moving a rule can change the credential and target of
//! requests that other rules grant. This also holds for renamed rules and across overlapping host patterns.
//!
//! Both bundles are evaluated against the same sample requests: for each destination, one per combination of attributes
//! that its rules distinguish.

use std::collections::BTreeSet;

use nova_engine::condition::{self, ConditionScope, FieldEffect, ReviewField, StringSet};
use nova_engine::path::Ambiguity;
use nova_engine::risk::{RiskKind, RiskSet, or_none};

use super::compare::{covering_rules, format_pair, patterns};
use super::flat::{FlatData, PairKey};
use super::grant::{Grant, GrantTarget};
use super::pattern::CompiledPattern;
use super::targets::{compare_addresses, risk_kind};

/// Maximum number of path patterns, or of attribute combinations, that are sampled for one destination.
const MAX_PATTERNS: usize = 128;
/// A method matched only by rules that allow every method.
const UNLISTED_METHOD: &str = "NOVA-SAMPLE";

/// The credential and target that a rule applies to a request.
type Outcome<'g> = (&'g str, &'g GrantTarget);

/// A sample request, or an opaque TCP connection if `request` is `None`.
struct Sample<'a> {
    request: Option<(&'a str, &'a CompiledPattern)>,
    attributes: &'a Attributes,
}

/// One value for each of the [`distinguishing_members`]: a value that admits the request, or `None` if the request
/// lacks the attribute.
type Attributes = Vec<(&'static ReviewField, Option<String>)>;

/// Returns the condition members that can distinguish requests with the same method and path.
///
/// Excludes conditions on the pair, and path ambiguity options, which follow from the path itself.
fn distinguishing_members() -> impl Iterator<Item = &'static ReviewField> {
    let is_path_option =
        |member: &ReviewField| Ambiguity::ALL.iter().any(|ambiguity| ambiguity.option() == member.name);
    let conditions = condition::ALL.iter().filter(|condition| condition.scope() != ConditionScope::Pair);
    conditions.flat_map(|condition| condition.fields()).filter(move |member| !is_path_option(member))
}

/// Reports credential and target changes for requests that both bundles allow.
pub(super) fn compare(live: &FlatData, next: &FlatData, risks: &mut RiskSet) {
    let names = live.names.merged(&next.names);
    for (scope, after) in next.scopes.iter().filter(|(scope, _)| scope[1] == "egress") {
        let Some(before) = live.scopes.get(scope) else { continue };
        let (old_patterns, new_patterns) = (patterns(before), patterns(after));
        let keys: BTreeSet<&PairKey> = before.keys().chain(after.keys()).collect();
        for key in keys {
            let Some(pair) = after.get(key).or_else(|| before.get(key)) else { continue };
            let old = sort_by_rank(covering_rules(before, &old_patterns, key, &pair.matcher));
            let new = sort_by_rank(covering_rules(after, &new_patterns, key, &pair.matcher));
            let outcomes: BTreeSet<Outcome<'_>> = old.iter().chain(&new).map(|rule| outcome(rule)).collect();
            if !old.is_empty() && !new.is_empty() && outcomes.len() > 1 {
                compare_destination(&format_pair(scope, key, &pair.matcher, &names), &old, &new, risks);
            }
        }
    }
}

fn sort_by_rank(mut rules: Vec<&Grant>) -> Vec<&Grant> {
    rules.sort_by_key(|rule| rule.rank);
    rules
}

fn outcome(rule: &Grant) -> Outcome<'_> {
    (&rule.credential, &rule.target)
}

fn compare_destination(label: &str, old: &[&Grant], new: &[&Grant], risks: &mut RiskSet) {
    let patterns: BTreeSet<&CompiledPattern> = old.iter().chain(new).flat_map(|rule| &rule.paths).collect();
    let combinations = attribute_combinations(old, new);
    if patterns.len() > MAX_PATTERNS || combinations.len() > MAX_PATTERNS {
        let content =
            |rules: &[&Grant]| rules.iter().map(|rule| Grant { rank: 0, ..(*rule).clone() }).collect::<Vec<_>>();
        if content(old) != content(new) {
            let text = format!("one of {} patterns", patterns.len());
            let after = "too many rules with different credentials or targets to compare";
            risks.add(RiskKind::RuleOrder, label, "", text, after);
        }
        return;
    }
    let paths: BTreeSet<String> =
        patterns.iter().flat_map(|a| patterns.iter().flat_map(|b| a.shared_paths(b))).collect();
    let paths: Vec<CompiledPattern> = paths.into_iter().map(CompiledPattern::Exact).collect();
    let methods = old.iter().chain(new).flat_map(|rule| &rule.methods).map(String::as_str);
    let methods: BTreeSet<&str> = methods.filter(|name| *name != "*").chain([UNLISTED_METHOD]).collect();
    let requests = paths.iter().flat_map(|path| methods.iter().map(move |method| Some((*method, path))));
    for request in requests.chain([None]) {
        for attributes in &combinations {
            compare_sample(label, &Sample { request, attributes }, old, new, risks);
        }
    }
}

/// Returns every combination of the values that the rules require or grant, other than methods and paths.
///
/// A widening member distinguishes requests even if no rule names it, because rules without an `http` block grant it
/// implicitly.
fn attribute_combinations(old: &[&Grant], new: &[&Grant]) -> Vec<Attributes> {
    let mut combinations = vec![Attributes::new()];
    for member in distinguishing_members() {
        let mut values: BTreeSet<Option<String>> = BTreeSet::from([None]);
        let configured = old.iter().chain(new).filter_map(|rule| rule.other_fields.get(member.name));
        values.extend(configured.flat_map(|value| singletons(value)).map(Some));
        if values.len() == 1 && member.effect == FieldEffect::Widens {
            values.insert(Some(String::new()));
        }
        let extend = |combination: &Attributes, value: &Option<String>| {
            combination.iter().cloned().chain([(member, value.clone())]).collect()
        };
        combinations =
            combinations.iter().flat_map(|combination| values.iter().map(|value| extend(combination, value))).collect();
        if combinations.len() > MAX_PATTERNS {
            break;
        }
    }
    combinations
}

/// Splits a set into singleton sets, since a request has only one of its values. Returns any other value unchanged.
fn singletons(value: &str) -> Vec<String> {
    match serde_json::from_str::<StringSet>(value) {
        Ok(set) => set.keys().map(|value| serde_json::json!({value: true}).to_string()).collect(),
        Err(_) => vec![value.to_owned()],
    }
}

fn compare_sample(label: &str, sample: &Sample<'_>, old: &[&Grant], new: &[&Grant], risks: &mut RiskSet) {
    let winner = |rules: &[&'_ Grant]| rules.iter().position(|rule| sample.matches(rule));
    let (Some(old_winner), Some(new_winner)) = (winner(old), winner(new)) else { return };
    let (old_winner, new_winner) = (old[old_winner], new[new_winner]);
    if outcome(old_winner) == outcome(new_winner) {
        return;
    }
    // If both outcomes were available before and after, the rules were only reordered.
    let offers = |rules: &[&Grant], other: &Grant| {
        rules.iter().any(|rule| sample.matches(rule) && outcome(rule) == outcome(other))
    };
    if offers(old, new_winner) && offers(new, old_winner) {
        let (before, after) = (format!("{} first", old_winner.id), format!("{} first", new_winner.id));
        risks.add(RiskKind::RuleOrder, label, &new_winner.id, before, after);
        return;
    }
    if old_winner.credential != new_winner.credential {
        let (before, after) = (or_none(&old_winner.credential), or_none(&new_winner.credential));
        risks.add(RiskKind::CredentialChanged, label, &new_winner.id, before, after);
    }
    compare_targets(label, &old_winner.target, &new_winner.target, risks);
}

fn compare_targets(label: &str, old: &GrantTarget, new: &GrantTarget, risks: &mut RiskSet) {
    compare_addresses(label, &old.addresses, &new.addresses, risks);
    let names: BTreeSet<&String> = old.fields.keys().chain(new.fields.keys()).collect();
    for name in names.into_iter().filter(|name| old.fields.get(*name) != new.fields.get(*name)) {
        let describe =
            |side: &GrantTarget| format!("{name}: {}", or_none(side.fields.get(name).map_or("", String::as_str)));
        risks.add(risk_kind(name), label, "", describe(old), describe(new));
    }
}

impl Sample<'_> {
    fn matches(&self, rule: &Grant) -> bool {
        let attributes_match =
            self.attributes.iter().all(|(member, value)| rule.allows_field_value(member, value.as_deref()));
        let request_matches = match self.request {
            Some((method, path)) => {
                let is_accepted = !matches!(path, CompiledPattern::Exact(text) if !rule.allows_ambiguities_in(text));
                rule.has_method(method) && rule.covers_path(path) && is_accepted
            }
            None => rule.l4,
        };
        attributes_match && request_matches
    }
}
