//! Groups the calls of a namespace into the rules of one Policy.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use nova_audit::{Direction, Reason};
use nova_engine::data::AUDIT_RULE;
use nova_model::host::HostKind;
use nova_policy::spec::RuleSpec;
use serde_json::{Value, json};

use super::calls::{Call, CallLog, POLICY_NAME};
use super::paths;
use super::replay::Topology;
use super::report::{Report, comment};
use super::rollout::Namespace;
use super::services::Services;
use crate::observe::manifest::{self, ProposedRule};
use crate::rules::yaml;

/// Maximum paths that are added for one caller and destination. Even the longest fit into the 64 KiB of a rule.
const MAX_PATHS: usize = 200;
/// Maximum rules of a Policy, as in its CRD.
const MAX_RULES: usize = 1000;
/// Maximum size of the rules as JSON. `kubectl apply` copies them to an annotation, which holds 256 KiB.
const MAX_POLICY_LEN: usize = 240 << 10;
/// The order in which calls get rules, by direction and whether they are requests. A rule for a tunnel also covers
/// requests, and a rule for the caller's record, which names the Service, also covers the callee's.
const ROUNDS: [(Direction, bool); 4] =
    [(Direction::Egress, false), (Direction::Egress, true), (Direction::Ingress, false), (Direction::Ingress, true)];

/// A Policy, and the account of the calls that it was made from.
pub(super) struct Suggestion {
    namespace: String,
    rules: Vec<AnnotatedRule>,
    pub(super) report: Report,
}

struct AnnotatedRule {
    rule: RuleSpec,
    notes: BTreeSet<String>,
}

/// Rules that differ only in their method and path.
#[derive(Default)]
struct RuleGroup {
    shared: RuleSpec,
    /// A rule without an `http` block has one entry, with an empty path.
    paths: BTreeMap<String, PathUse>,
}

#[derive(Default)]
struct PathUse {
    methods: BTreeSet<String>,
    notes: BTreeSet<String>,
}

/// Returns the `earlier` rules, followed by rules for the calls that they do not allow.
pub(super) fn suggest(
    namespace: &Namespace,
    mut services: Services,
    earlier: Vec<RuleSpec>,
    log: CallLog,
) -> anyhow::Result<Suggestion> {
    let (calls, mut report) = log.finish();
    services.add_namespace(&namespace.name, &namespace.services, &namespace.pods)?;
    for other in services.add_unlisted(&calls) {
        report.notes.insert(format!("the Services of {other} were not read, so the rules for them are unchecked"));
    }

    let calls = namespace.lasting_calls(calls, &services, &mut report);
    let topology = Topology::new(&namespace.name, &services, &calls);
    if !earlier.is_empty() {
        report.notes.insert(format!("the first {} rules are those of the Policy in the cluster", earlier.len()));
    }

    let rules = earlier.into_iter().map(|rule| AnnotatedRule { rule, notes: BTreeSet::new() }).collect();
    let mut suggestion = Suggestion { namespace: namespace.name.clone(), rules, report };
    for round in ROUNDS {
        let replay = topology.compile(suggestion.specs())?;
        let due = calls.iter().filter(|call| (call.input.direction(), call.is_request()) == round);
        let missing = due.filter(|call| !replay.allows(call));

        let mut rules = group(missing.filter_map(|call| propose(namespace, &topology, call).ok()));
        rules.retain(|added| topology.validate(&added.rule).is_ok());
        suggestion.append(rules);
    }

    let replay = topology.compile(suggestion.specs())?;
    for call in &calls {
        if replay.allows(call) {
            suggestion.report.covered += 1;
            continue;
        }

        let reason = match propose(namespace, &topology, call) {
            Ok(_) => "its rule exceeds a size limit or conflicts with another; write one with a pattern".to_owned(),
            Err(error) => format!("{error:#}"),
        };
        suggestion.report.add_uncovered(&call.event, reason);
    }

    Ok(suggestion)
}

/// Returns the exact rule for one call.
fn propose(namespace: &Namespace, topology: &Topology<'_>, call: &Call) -> anyhow::Result<ProposedRule> {
    call.check_routine()?;
    let mut proposed = manifest::propose_rule(&call.event, &call.input, &[], None)?;
    if !call.is_request() && proposed.rule.http.is_some() {
        // `nova allow` guesses HTTP from the port, but only the whole port is known to cover the call.
        proposed.rule = RuleSpec { from: proposed.rule.from, to: proposed.rule.to, ..RuleSpec::default() };
    }
    topology.validate(&proposed.rule)?;

    let is_private = call.input.host().is_some_and(|host| host.kind() == HostKind::Private);
    ensure!(!is_private, "this private address may be that of a deleted pod; if not, write a rule with `cidr`");

    // A second rule with another credential or TLS mode would conflict with the first.
    let has_other_rule = matches!(call.event.reason(), Some(Reason::L7Mismatch | Reason::McpMismatch))
        || !["", AUDIT_RULE].contains(&call.event.network().rule.as_str());
    ensure!(call.is_to_workload() || !has_other_rule, "another rule inspects this host; add the request to that rule");

    if call.was_denied() {
        // Any client could otherwise get a rule by attempting a call.
        let from = &proposed.rule.from;
        ensure!(from.workload.is_some() && from.namespace.is_none(), "a client from outside the namespace was denied");
        proposed.warnings.push("allows calls that were denied".to_owned());
    }
    if call.input.peer().is_some() && call.event.network().peer_namespace().is_some() {
        proposed.warnings.push("seen only before the caller moved into nova".to_owned());
    }

    proposed.warnings.extend(namespace.tunnel_note(call).map(str::to_owned));
    Ok(proposed)
}

/// Merges exact rules. Paths share a rule only if they were called with the same methods.
fn group(proposals: impl Iterator<Item = ProposedRule>) -> Vec<AnnotatedRule> {
    let mut groups = BTreeMap::<String, RuleGroup>::new();
    for ProposedRule { mut rule, warnings } in proposals {
        let methods = rule.http.as_mut().and_then(|http| http.methods.take()).unwrap_or_default();
        let path = rule.http.as_mut().and_then(|http| http.paths.take()?.pop()).unwrap_or_default();
        let (pattern, note) = paths::generalize(&path);

        let group = groups.entry(json!(rule).to_string()).or_default();
        group.shared = rule;

        let used = group.paths.entry(pattern).or_default();
        used.methods.extend(methods);
        used.notes.extend(warnings.into_iter().chain(note));
    }

    groups.into_values().flat_map(RuleGroup::into_rules).collect()
}

impl RuleGroup {
    fn into_rules(self) -> impl Iterator<Item = AnnotatedRule> {
        let empty = || AnnotatedRule { rule: self.shared.clone(), notes: BTreeSet::new() };

        let mut by_methods = BTreeMap::new();
        for (path, PathUse { methods, notes }) in self.paths.into_iter().take(MAX_PATHS) {
            let merged = by_methods.entry(methods.clone()).or_insert_with(empty);
            merged.notes.extend(notes);
            if let Some(http) = &mut merged.rule.http {
                http.methods = Some(methods.into_iter().collect());
                http.paths.get_or_insert_default().push(path);
            }
        }

        by_methods.into_values()
    }
}

impl Suggestion {
    pub(super) fn to_yaml(&self) -> anyhow::Result<String> {
        let mut text = comment("", "Read this before you apply it: the pods and their clients chose these calls.");
        text += &comment("", "HTTP requests and gRPC streams are missing until they have ended.");
        text.extend(self.report.lines().iter().map(|line| comment("", line)));

        text += &manifest::policy_head(&self.namespace, POLICY_NAME);
        text += if self.rules.is_empty() { " []\n" } else { "\n" };
        for AnnotatedRule { rule, notes } in &self.rules {
            text.extend(notes.iter().map(|note| comment("  ", note)));
            text += &yaml::items(&[rule]);
        }

        let is_exact = serde_saphyr::from_str::<Value>(&text).is_ok_and(|read| read == self.object());
        ensure!(is_exact, "a rule has text that cannot be printed as YAML: use --json");
        Ok(text)
    }

    pub(super) fn to_json(&self) -> Value {
        let annotated = self.rules.iter().filter(|entry| !entry.notes.is_empty());
        let notes: BTreeMap<_, _> =
            annotated.filter_map(|entry| Some((entry.rule.id.as_ref()?, &entry.notes))).collect();
        json!({"policy": self.object(), "rule_notes": notes, "report": self.report})
    }

    fn object(&self) -> Value {
        json!({
            "apiVersion": "nova.io/v1alpha1",
            "kind": "Policy",
            "metadata": {"name": POLICY_NAME, "namespace": self.namespace},
            "spec": {"rules": self.specs().collect::<Vec<_>>()},
        })
    }

    fn specs(&self) -> impl Iterator<Item = &RuleSpec> {
        self.rules.iter().map(|entry| &entry.rule)
    }

    /// Names and adds as many of `rules` as a Policy holds.
    fn append(&mut self, rules: Vec<AnnotatedRule>) {
        let mut len = self.object().to_string().len();
        for mut added in rules {
            added.rule.id = Some(self.unused_id(&added.rule));
            let added_len = json!(added.rule).to_string().len();
            if self.rules.len() < MAX_RULES && len + added_len <= MAX_POLICY_LEN {
                len += added_len;
                self.rules.push(added);
            }
        }
    }

    fn unused_id(&self, rule: &RuleSpec) -> String {
        let used: BTreeSet<_> = self.specs().filter_map(|rule| rule.id.as_ref()).collect();
        let name = manifest::rule_name(rule);

        let mut id = name.clone();
        let mut number = 1;
        while used.contains(&id) {
            number += 1;
            id = format!("{name}-{number}");
        }
        id
    }
}
