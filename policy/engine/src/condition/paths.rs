//! The `http.paths` condition, and the options that allow paths which servers interpret inconsistently.

use nova_model::yaml::{Map, Node, Reader};
use serde_json::json;

use super::{Block, Check, Condition, ConditionScope, DestinationKind, Key, RuleEntry, set_contains};
use crate::decision::DecisionReason;
use crate::input::Input;
use crate::path::pattern::{PathPattern, segments_match};
use crate::path::{Ambiguity, CanonicalPath, INVALID_PATH};

/// Maximum number of paths per rule, whether listed or derived from gRPC services and methods.
pub const MAX_PATHS: usize = 1024;

const KEYS: [Key; 5] = [
    Key {
        name: "paths",
        schema: || {
            let description = "/exact/path, /prefix/** or /a/*/b in canonical form. %2F requires encoded_slash.";
            let path = json!({"type": "string", "description": description});
            json!({"type": "array", "minItems": 1, "maxItems": MAX_PATHS, "items": path})
        },
    },
    Key { name: "encoded_slash", schema: || flag_schema(ENCODED_SLASH_HELP) },
    Key { name: "encoded_percent", schema: || flag_schema(ENCODED_PERCENT_HELP) },
    Key { name: "empty_segments", schema: || flag_schema(EMPTY_SEGMENTS_HELP) },
    Key { name: "literal_paths", schema: || flag_schema(LITERAL_PATHS_HELP) },
];
const ENCODED_SLASH_HELP: &str = "Also match paths that contain %2F. It stays encoded and is part of its segment.";
const ENCODED_PERCENT_HELP: &str = "Also match paths with %25 before two hex digits, if they still match when decoded \
    again. They are forwarded unchanged.";
const EMPTY_SEGMENTS_HELP: &str =
    "Also match paths that contain //, if they still match with the slashes merged. They are forwarded unchanged.";
const LITERAL_PATHS_HELP: &str =
    "For object stores: match and forward paths verbatim, even with dot segments. Implies the other three options.";

fn flag_schema(description: &str) -> serde_json::Value {
    json!({"type": "boolean", "description": description})
}

pub(super) struct Paths;

impl Condition for Paths {
    fn keys(&self) -> (Block, &'static [Key]) {
        (Block::Http, &KEYS)
    }

    fn read(&self, reader: &mut Reader<'_>, map: &Map<'_>, rule: &mut RuleEntry) -> Option<()> {
        let mut valid = true;
        let flags =
            [&mut rule.literal_paths, &mut rule.encoded_slash, &mut rule.encoded_percent, &mut rule.empty_segments];
        for (ambiguity, flag) in Ambiguity::ALL.into_iter().zip(flags) {
            if let Some(node) = map.get(ambiguity.option()) {
                let parsed = reader.flag(node, ambiguity.option());
                valid &= parsed.is_some();
                *flag = parsed.unwrap_or(false);
            }
        }

        if rule.literal_paths {
            rule.encoded_slash = true;
            rule.encoded_percent = true;
            rule.empty_segments = true;
        }

        // If a flag was invalid, `encoded_slash` is unknown. Assume it is set to avoid follow-on diagnostics.
        let encoded_slash = rule.encoded_slash || !valid;
        match map.get("paths") {
            Some(list) => valid &= read_paths(reader, list, encoded_slash, rule),
            None => rule.prefix.push("/".to_owned()),
        }

        valid.then_some(())
    }

    fn validate(&self, rule: &RuleEntry, to: DestinationKind) -> Option<(String, &'static str)> {
        let message = "literal_paths applies only to destinations outside the mesh";
        (rule.literal_paths && to == DestinationKind::Workload).then(|| (message.to_owned(), "remove it"))
    }

    fn scope(&self) -> ConditionScope {
        ConditionScope::Request
    }

    fn holds(&self, rule: &RuleEntry, input: &Input) -> bool {
        rule.accepts_target(input)
            && rule.matches_path(input.path())
            && input.alternate_paths().all(|path| rule.matches_path(Some(path)))
    }

    fn checks(&self, rule: &RuleEntry, input: &Input) -> Vec<Check> {
        let mut checks = Vec::new();
        if !rule.l4 {
            let check = |name, path| Check::new(name, rule.path_patterns().join(", "), path, rule.matches_path(path));
            checks.push(check("path", input.path()));
            checks.extend(input.alternate_paths().map(|path| check("path_as_read", Some(path))));
        }

        if rule.forwards_verbatim(input) {
            return checks;
        }

        if input.path() == Some(INVALID_PATH) {
            checks.push(Check::new("target", "a valid target", Some("an invalid one"), false));
        }

        for ambiguity in Ambiguity::all_in(input.path().unwrap_or_default()) {
            let option = ambiguity.option();
            let ok = rule.allows_ambiguity(ambiguity);
            checks.push(Check::new(
                option,
                format!("a rule with {option}: true"),
                Some(&format!("{option}: {ok}")),
                ok,
            ));
        }

        checks
    }

    /// If no rule accepts the path, reports an ambiguity that no rule allows, or else its first ambiguity. This takes
    /// precedence over other mismatches.
    fn denial_reason(&self, rules: &[&RuleEntry], input: &Input) -> Option<DecisionReason> {
        let path = input.path()?;
        if rules.iter().any(|rule| rule.accepts_target(input)) {
            return None;
        }
        if path == INVALID_PATH {
            return Some(DecisionReason::BadPath);
        }
        let is_allowed = |ambiguity: &Ambiguity| rules.iter().any(|rule| rule.allows_ambiguity(*ambiguity));
        let disallowed = Ambiguity::all_in(path).find(|ambiguity| !is_allowed(ambiguity));
        disallowed.or_else(|| Ambiguity::all_in(path).next()).map(Into::into)
    }

    fn satisfy(&self, rule: &RuleEntry, input: Input) -> Input {
        match sample_path(rule, SAMPLE_SEGMENT) {
            Some(path) => input.with_path(&path),
            None => input,
        }
    }

    /// Emits ambiguous paths only for rules that allow them, because older nodes can parse neither such inputs nor such
    /// rules.
    fn variations(&self, rule: &RuleEntry, matching: &Input) -> Vec<Input> {
        let accepted = AMBIGUOUS_SEGMENTS.into_iter().filter(|(ambiguity, _)| rule.allows_ambiguity(*ambiguity));
        let accepted = accepted.filter_map(|(_, text)| sample_path(rule, text));
        let unmatched = CanonicalPath::parse(b"/no/rule/names/this;x").ok();
        accepted.chain(unmatched).map(|path| matching.clone().with_path(&path)).collect()
    }

    fn examples(&self) -> &'static [&'static str] {
        &[
            "paths: ['/**']",
            "paths: [/a, /a/b]",
            "paths: ['/a/**']",
            "paths: ['/a/*/c']",
            "paths: ['/*/b/**']",
            "paths: ['/v1/orders/**', '*']",
            "encoded_slash: false",
            "encoded_slash: true",
            "encoded_slash: true, paths: [/a%2Fb]",
            "encoded_percent: true, empty_segments: true, paths: ['/a/**']",
            "encoded_percent: true, empty_segments: true",
            "empty_segments: true",
        ]
    }
}

impl RuleEntry {
    /// Adds a path pattern to the rule.
    pub fn add_path(&mut self, pattern: PathPattern) {
        match pattern {
            PathPattern::Exact(path) => _ = self.exact.insert(path, true),
            PathPattern::Prefix(prefix) => self.prefix.push(prefix),
            PathPattern::Segments(segments) => self.segs.push(segments),
            PathPattern::SegmentsPrefix(segments) => self.segs_prefix.push(segments),
        }
    }

    /// Returns, for each segment pattern, the length of a path that would be compared against it.
    pub fn compared_lengths(&self) -> impl Iterator<Item = usize> {
        let longer = self.segs_prefix.iter().map(|pattern| pattern.len() + 1);
        self.segs.iter().map(Vec::len).chain(longer)
    }

    /// Returns whether the rule opts in to `ambiguity`. A rule that matches no paths cannot misread one.
    fn allows_ambiguity(&self, ambiguity: Ambiguity) -> bool {
        match ambiguity {
            Ambiguity::Literal => self.literal_paths,
            Ambiguity::EscapedSlash => self.l4 || self.encoded_slash,
            Ambiguity::EscapedPercent => self.l4 || self.encoded_percent,
            Ambiguity::EmptySegment => self.l4 || self.empty_segments,
        }
    }

    /// Returns whether the rule restricts no path, so that it matches any target and leaves it as the client sent it.
    pub(crate) fn forwards_verbatim(&self, input: &Input) -> bool {
        self.accepts_any_target() && !input.is_strict()
    }

    /// Returns whether the rule forwards every target verbatim, provided that the bundle has no other Rego.
    pub fn accepts_any_target(&self) -> bool {
        self.is_lenient() && (self.l4 || self.prefix.iter().any(|prefix| prefix == "/"))
    }

    /// Returns whether the rule allows everything that is ambiguous or invalid about the target of `input`.
    fn accepts_target(&self, input: &Input) -> bool {
        let path = input.path().unwrap_or_default();
        let has_options = Ambiguity::all_in(path).all(|ambiguity| self.allows_ambiguity(ambiguity));
        (has_options && path != INVALID_PATH) || self.forwards_verbatim(input)
    }

    /// Returns whether a pattern matches `path`, ignoring ambiguities. Rules without an `http` block match every path.
    fn matches_path(&self, path: Option<&str>) -> bool {
        let covered = |path: &str| {
            set_contains(&self.exact, path)
                || self.prefix.iter().any(|prefix| path.starts_with(prefix.as_str()))
                || self.segs.iter().any(|pattern| segments_match(pattern, path, false))
                || self.segs_prefix.iter().any(|pattern| segments_match(pattern, path, true))
        };
        self.l4 || path.is_some_and(covered)
    }

    /// Returns the path patterns in rules file syntax.
    pub fn path_patterns(&self) -> Vec<String> {
        let mut patterns: Vec<String> = self.exact.keys().cloned().collect();
        patterns.extend(self.prefix.iter().map(|prefix| format!("{prefix}**")));
        patterns.extend(self.segs.iter().map(|pattern| format!("/{}", pattern.join("/"))));
        patterns.extend(self.segs_prefix.iter().map(|pattern| format!("/{}/**", pattern.join("/"))));
        patterns
    }
}

/// Adds the patterns in `list` to the rule. Returns `false` if any is invalid.
fn read_paths(reader: &mut Reader<'_>, list: &Node, encoded_slash: bool, rule: &mut RuleEntry) -> bool {
    let mut valid = !list.value.is_empty_list();
    if !valid {
        let remedy = "list paths, or omit the key to allow all";
        reader.fail(list.position, "paths is empty: the rule allows nothing", remedy);
    }

    let nodes = reader.list(list, "paths", MAX_PATHS);
    for node in nodes {
        let remedy = "use /exact/path, /prefix/** or /a/*/b in canonical form";
        match reader.parse_with(node, "path", remedy, PathPattern::parse) {
            Some(path) if path.has_escaped_slash() && !encoded_slash => {
                let remedy = "add `encoded_slash: true` next to paths, or remove %2F from the path";
                reader.fail(node.position, "path: contains %2F, which this rule never matches", remedy);
                valid = false;
            }
            Some(path) => rule.add_path(path),
            None => valid = false,
        }
    }

    valid && !nodes.is_empty()
}

/// A placeholder path segment, and a variant of it for each ambiguity.
const SAMPLE_SEGMENT: &str = "sample";
const AMBIGUOUS_SEGMENTS: [(Ambiguity, &str); 4] = [
    (Ambiguity::Literal, "sample%5Csample"),
    (Ambiguity::EscapedSlash, "sample%2Fsample"),
    (Ambiguity::EscapedPercent, "sample%253Asample"),
    (Ambiguity::EmptySegment, "sample//sample"),
];

/// Builds a path that matches the rule, substituting `sample` for wildcards.
fn sample_path(rule: &RuleEntry, sample: &str) -> Option<CanonicalPath> {
    let fill = |pattern: &Vec<String>, tail: &str| {
        let parts: Vec<&str> = pattern.iter().map(|part| if part == "*" { sample } else { part }).collect();
        format!("/{}{tail}", parts.join("/"))
    };

    let exact = rule.exact.keys().find(|path| *path != "*").cloned();
    let text = exact
        .or_else(|| rule.prefix.first().map(|prefix| format!("{prefix}{sample}")))
        .or_else(|| rule.segs.first().map(|pattern| fill(pattern, "")))
        .or_else(|| rule.segs_prefix.first().map(|pattern| fill(pattern, &format!("/{sample}"))))?;
    CanonicalPath::parse(text.as_bytes()).ok().or_else(|| CanonicalPath::literal(text.as_bytes()))
}
