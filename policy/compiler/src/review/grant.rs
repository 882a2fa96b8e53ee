//! One rule of the compiled data, as far as this build knows its members; all others are kept as they are.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use nova_bundle::canonical::Json;
use nova_engine::condition::{About, Effect, Member, of_member};
use nova_engine::path::{Ambiguity, CanonicalPath};
use nova_engine::risk::Kind;

use super::pattern::Path;

/// Methods that read. Every other one counts as writing, also those we have never heard of.
const READS: [&str; 3] = ["GET", "HEAD", "OPTIONS"];

/// What one rule grants to a pair.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) id: String,
    pub(super) rank: u64,
    pub(super) l4: bool,
    pub(super) methods: BTreeSet<String>,
    pub(super) paths: Vec<Path>,
    pub(super) audit: bool,
    pub(super) credential: String,
    /// Conditions, what it grants beside requests, and members that this build does not know.
    pub(super) rest: BTreeMap<String, String>,
    /// What an egress rule leads to.
    pub(super) leads: Leads,
}

/// What a granted rule leads to, without what names the destination.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Leads {
    pub(super) members: BTreeMap<String, String>,
    /// Ranges that the name may resolve to.
    pub(super) addresses: Vec<IpNet>,
}

impl Grant {
    pub(super) fn read(members: &BTreeMap<String, Json>) -> Self {
        let mut grant = Self::default();
        for (name, value) in members {
            if !grant.known(name, value) {
                grant.rest.insert(name.clone(), value.to_canonical());
            }
        }
        grant
    }

    /// Takes a member over; false when its form is not the one we know.
    fn known(&mut self, name: &str, value: &Json) -> bool {
        match (name, value) {
            ("id", Json::String(text)) => self.id.clone_from(text),
            ("rank", Json::Number(text)) => match text.parse() {
                Ok(rank) => self.rank = rank,
                Err(_) => return false,
            },
            ("l4", Json::Bool(value)) => self.l4 = *value,
            ("audit", Json::Bool(value)) => self.audit = *value,
            ("credential", Json::String(text)) => self.credential.clone_from(text),
            (_, Json::Bool(false)) if of_member(name).is_some() => {}
            ("methods", Json::Object(all)) => match flags(all) {
                Some(names) => self.methods.extend(names),
                None => return false,
            },
            ("exact", Json::Object(all)) => match flags(all) {
                Some(names) => self.paths.extend(names.into_iter().map(Path::Exact)),
                None => return false,
            },
            ("prefix", Json::Array(all)) => match texts(all) {
                // No compiler writes a prefix that ends within a segment, and nothing here compares one rightly.
                Some(texts) if texts.iter().all(|text| text.starts_with('/') && text.ends_with('/')) => {
                    self.paths.extend(texts.into_iter().map(Path::Prefix));
                }
                _ => return false,
            },
            ("segs" | "segs_prefix", Json::Array(all)) => {
                let lists: Option<Vec<_>> = all.iter().map(|item| texts(items(item)?)).collect();
                let Some(lists) = lists else { return false };
                let path = if name == "segs" { Path::Segments } else { Path::SegmentsPrefix };
                self.paths.extend(lists.into_iter().map(path));
            }
            _ => return false,
        }
        true
    }

    /// Methods that write; `*` is one of them.
    pub(super) fn writes(&self) -> BTreeSet<&str> {
        self.methods.iter().map(String::as_str).filter(|name| !READS.contains(name)).collect()
    }

    pub(super) fn has_method(&self, name: &str) -> bool {
        self.l4 || self.methods.contains("*") || self.methods.contains(name)
    }

    /// Whether this path matches in all that servers read in it, if it does not without that.
    pub(super) fn accepts(&self, path: &str) -> bool {
        let read = CanonicalPath::parse(path.as_bytes()).ok().and_then(|path| path.readings().cloned());
        Ambiguity::all_in(path).all(|ambiguity| self.rest.contains_key(ambiguity.option()))
            && read
                .iter()
                .flat_map(|read| read.values())
                .flatten()
                .all(|path| self.covers_path(&Path::Exact(path.clone())))
    }

    pub(super) fn covers_path(&self, path: &Path) -> bool {
        self.l4 || self.paths.iter().any(|own| own.covers(path))
    }

    /// Whether this rule asks for nothing that `other` does not ask for, and grants beside requests all that it grants.
    pub(super) fn is_as_open_as(&self, other: &Self) -> bool {
        let names: BTreeSet<&String> = self.rest.keys().chain(other.rest.keys()).collect();
        names.into_iter().all(|name| self.is_as_open_in(name, other))
    }

    fn is_as_open_in(&self, name: &str, other: &Self) -> bool {
        let known = of_member(name);
        let does = |effect| known.is_some_and(|(_, member)| member.effect == effect);
        match (self.rest.get(name), other.rest.get(name)) {
            (own, others) if own == others => true,
            (None, Some(_)) => does(Effect::Narrows),
            (Some(_), None) => does(Effect::Widens),
            (Some(own), Some(others)) => known.is_some_and(|(condition, _)| condition.covers(own, others)),
            (None, None) => true,
        }
    }

    /// Whether the member lets a request through that this value of it lets through, or one that has nothing of it.
    pub(super) fn lets(&self, member: &Member, value: Option<&str>) -> bool {
        let covers = |own: &String, value| of_member(member.name).is_some_and(|(known, _)| known.covers(own, value));
        let own = self.rest.get(member.name);
        let is_named = value.is_some_and(|value| own.is_some_and(|own| own == value || covers(own, value)));
        match member.effect {
            Effect::Narrows => own.is_none() || is_named,
            Effect::Widens => value.is_none() || self.l4 || is_named,
        }
    }

    /// The members in which `other` is more open, as risks.
    pub(super) fn opened_by<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (Kind, String, String)> + 'a {
        let names: BTreeSet<&String> = self.rest.keys().chain(other.rest.keys()).collect();
        names.into_iter().filter(move |name| !self.is_as_open_in(name, other)).map(move |name| {
            let text = |value: &String| format!("{name}: {value}");
            let text = |side: &Self| side.rest.get(name).map_or_else(|| "(none)".to_owned(), text);
            (kind_of(name), text(self), text(other))
        })
    }

    /// Members that make a rule of a new pair grant more than requests, as risks.
    pub(super) fn extras(&self) -> impl Iterator<Item = (Kind, String)> + '_ {
        let grants_more = |name: &str| of_member(name).is_none_or(|(_, member)| member.effect == Effect::Widens);
        let more = self.rest.iter().filter(move |(name, _)| grants_more(name));
        more.map(|(name, value)| (kind_of(name), format!("{name}: {value}")))
    }

    /// Whether the rule lets would-be denials of its pair pass, if all others of the pair do.
    pub(super) fn is_harmless(&self) -> bool {
        self.audit && self.credential.is_empty() && !self.asks_about(About::Supervisor)
    }

    /// Whether it is a rule of the pair for some of its callers only.
    pub(super) fn is_conditional(&self) -> bool {
        self.asks_about(About::Pair)
    }

    fn asks_about(&self, about: About) -> bool {
        self.rest.keys().filter_map(|name| of_member(name)).any(|(condition, _)| condition.about() == about)
    }

    pub(super) fn methods_text(&self) -> String {
        if self.l4 { "any (no http block)".to_owned() } else { join(&self.methods) }
    }
}

fn kind_of(member: &str) -> Kind {
    of_member(member).map_or(Kind::UnknownDifference, |(_, member)| member.risk)
}

fn flags(all: &BTreeMap<String, Json>) -> Option<Vec<String>> {
    let mut names = Vec::new();
    for (name, value) in all {
        match value {
            Json::Bool(true) => names.push(name.clone()),
            Json::Bool(false) => {}
            _ => return None,
        }
    }
    Some(names)
}

fn items(value: &Json) -> Option<&[Json]> {
    if let Json::Array(items) = value { Some(items) } else { None }
}

fn texts(all: &[Json]) -> Option<Vec<String>> {
    let text = |item: &Json| if let Json::String(text) = item { Some(text.clone()) } else { None };
    all.iter().map(text).collect()
}

pub(super) fn join<I: IntoIterator<Item = S>, S: ToString>(all: I) -> String {
    all.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}
