//! Which rule wins: what a request carries that both bundles let through. The lowest rank wins, so a rule that comes, goes,
//! widens or moves changes what other rules' requests carry, also under another name and across overlapping patterns.
//!
//! Both bundles are asked about the same requests: for every destination, one for each combination of what its rules tell
//! apart.

use std::collections::BTreeSet;

use nova_engine::condition;
use nova_engine::condition::{About, Effect, Member, Words};
use nova_engine::path::Ambiguity;
use nova_engine::risk::{Found, Kind, or_none};

use super::compare::{covering, patterns};
use super::cover::shown;
use super::flat::{Flat, Key};
use super::grant::{Grant, Leads, join};
use super::pattern::Path;
use super::targets::kind_of;

/// More patterns than this for one destination are not asked about one by one.
const MAX_PATTERNS: usize = 128;
/// A method that only a rule for all methods has.
const OTHER: &str = "NOVA-SAMPLE";

/// What a granted request carries.
type Carried<'g> = (&'g str, &'g Leads);

/// One request, or bytes that nobody looks at.
struct Asked<'a> {
    request: Option<(&'a str, &'a Path)>,
    more: &'a Mix,
}

/// What else tells requests apart: for each of [`apart`] a value that lets the request through, or none when it has nothing that the
/// member speaks of.
type Mix = Vec<(&'static Member, Option<String>)>;

/// What may tell requests of one method and path apart: members of conditions that are not about the pair. What a path has that
/// servers read in two ways it says itself.
fn apart() -> impl Iterator<Item = &'static Member> {
    let of_paths = |member: &Member| Ambiguity::ALL.iter().any(|ambiguity| ambiguity.option() == member.name);
    let asked = condition::ALL.iter().filter(|condition| condition.about() != About::Pair);
    asked.flat_map(|condition| condition.members()).filter(move |member| !of_paths(member))
}

/// What requests carry that both bundles let through.
pub(super) fn compare(live: &Flat, next: &Flat, found: &mut Found) {
    let names = live.names.joined(&next.names);
    for (scope, after) in next.scopes.iter().filter(|(scope, _)| scope[1] == "egress") {
        let Some(before) = live.scopes.get(scope) else { continue };
        let (was, is) = (patterns(before), patterns(after));
        let keys: BTreeSet<&Key> = before.keys().chain(after.keys()).collect();
        for key in keys {
            let Some(pair) = after.get(key).or_else(|| before.get(key)) else { continue };
            let old = ranked(covering(before, &was, key, &pair.matcher));
            let new = ranked(covering(after, &is, key, &pair.matcher));
            let all: BTreeSet<Carried<'_>> = old.iter().chain(&new).map(|rule| carried(rule)).collect();
            if !old.is_empty() && !new.is_empty() && all.len() > 1 {
                destination(&shown(scope, key, &pair.matcher, &names), &old, &new, found);
            }
        }
    }
}

fn ranked(mut rules: Vec<&Grant>) -> Vec<&Grant> {
    rules.sort_by_key(|rule| rule.rank);
    rules
}

fn carried(rule: &Grant) -> Carried<'_> {
    (&rule.credential, &rule.leads)
}

fn destination(shown: &str, old: &[&Grant], new: &[&Grant], found: &mut Found) {
    let patterns: BTreeSet<&Path> = old.iter().chain(new).flat_map(|rule| &rule.paths).collect();
    let mixes = mixes(old, new);
    if patterns.len() > MAX_PATTERNS || mixes.len() > MAX_PATTERNS {
        let content =
            |rules: &[&Grant]| rules.iter().map(|rule| Grant { rank: 0, ..(*rule).clone() }).collect::<Vec<_>>();
        if content(old) != content(new) {
            let text = format!("one of {} patterns", patterns.len());
            found.add(Kind::RuleOrder, shown, "", text, "too many rules carry different things to compare them");
        }
        return;
    }
    let paths: BTreeSet<String> =
        patterns.iter().flat_map(|one| patterns.iter().flat_map(|two| one.shared(two))).collect();
    let paths: Vec<Path> = paths.into_iter().map(Path::Exact).collect();
    let methods = old.iter().chain(new).flat_map(|rule| &rule.methods).map(String::as_str);
    let methods: BTreeSet<&str> = methods.filter(|name| *name != "*").chain([OTHER]).collect();
    let requests = paths.iter().flat_map(|path| methods.iter().map(move |method| Some((*method, path))));
    for request in requests.chain([None]) {
        for more in &mixes {
            compared(shown, &Asked { request, more }, old, new, found);
        }
    }
}

/// Every mix of what rules ask for or grant beside methods and paths. What is granted tells requests apart where no rule names it too,
/// since rules without an `http` block grant it.
fn mixes(old: &[&Grant], new: &[&Grant]) -> Vec<Mix> {
    let mut mixes = vec![Mix::new()];
    for member in apart() {
        let mut values: BTreeSet<Option<String>> = BTreeSet::from([None]);
        let written = old.iter().chain(new).filter_map(|rule| rule.rest.get(member.name));
        values.extend(written.flat_map(|value| single(value)).map(Some));
        if values.len() == 1 && member.effect == Effect::Widens {
            values.insert(Some(String::new()));
        }
        let with = |mix: &Mix, value: &Option<String>| mix.iter().cloned().chain([(member, value.clone())]).collect();
        mixes = mixes.iter().flat_map(|mix| values.iter().map(|value| with(mix, value))).collect();
        if mixes.len() > MAX_PATTERNS {
            break;
        }
    }
    mixes
}

/// The words of a set, each as a set of its own, since a request has one of them; any other value as it is.
fn single(value: &str) -> Vec<String> {
    match serde_json::from_str::<Words>(value) {
        Ok(words) => words.keys().map(|word| serde_json::json!({word: true}).to_string()).collect(),
        Err(_) => vec![value.to_owned()],
    }
}

fn compared(shown: &str, asked: &Asked<'_>, old: &[&Grant], new: &[&Grant], found: &mut Found) {
    let winner = |rules: &[&'_ Grant]| rules.iter().position(|rule| asked.matches(rule));
    let (Some(was), Some(is)) = (winner(old), winner(new)) else { return };
    let (was, is) = (old[was], new[is]);
    if carried(was) == carried(is) {
        return;
    }
    // Both could be had before and after: then they have only swapped places.
    let offers = |rules: &[&Grant], wanted: &Grant| {
        rules.iter().any(|rule| asked.matches(rule) && carried(rule) == carried(wanted))
    };
    if offers(old, is) && offers(new, was) {
        found.add(Kind::RuleOrder, shown, &is.id, format!("{} first", was.id), format!("{} first", is.id));
        return;
    }
    if was.credential != is.credential {
        found.add(Kind::CredentialChanged, shown, &is.id, or_none(&was.credential), or_none(&is.credential));
    }
    leads(shown, &was.leads, &is.leads, found);
}

fn leads(shown: &str, was: &Leads, is: &Leads, found: &mut Found) {
    let new: Vec<_> =
        is.addresses.iter().filter(|range| !was.addresses.iter().any(|own| own.contains(*range))).collect();
    if !new.is_empty() {
        found.add(Kind::WiderRange, shown, "", or_none(&join(&was.addresses)), join(new));
    }
    let names: BTreeSet<&String> = was.members.keys().chain(is.members.keys()).collect();
    for name in names.into_iter().filter(|name| was.members.get(*name) != is.members.get(*name)) {
        let text = |side: &Leads| format!("{name}: {}", or_none(side.members.get(name).map_or("", String::as_str)));
        found.add(kind_of(name), shown, "", text(was), text(is));
    }
}

impl Asked<'_> {
    fn matches(&self, rule: &Grant) -> bool {
        let more = self.more.iter().all(|(member, value)| rule.lets(member, value.as_deref()));
        let request = match self.request {
            Some((method, path)) => {
                let is_accepted = !matches!(path, Path::Exact(text) if !rule.accepts(text));
                rule.has_method(method) && rule.covers_path(path) && is_accepted
            }
            None => rule.l4,
        };
        more && request
    }
}
