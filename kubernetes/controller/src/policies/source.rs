//! Rewrites Policies as rules files, so that `nova_policy` remains the only parser of rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kube::ResourceExt;
use nova_daemon::report::{Diagnostic, Report};
use nova_kube_api::names::{self, PORTS_ANNOTATION};
use nova_kube_api::policy::Policy;
use nova_policy::rules::{self, SourceText};
use serde_json::{Map, Value};

use super::service;
use crate::pods::{label_text, numbered_port_name};

/// Maximum size of a rule before a Service expands it.
const MAX_RULE_LEN: usize = 64 << 10;
/// Maximum size of a namespace's expanded rules that is kept in memory. The gate has a lower limit.
const MAX_EXPANDED_LEN: usize = 4 << 20;

/// The rules files of a namespace.
#[derive(Default, PartialEq)]
pub(crate) struct Sources {
    /// The file of each Policy, by [`file_name`].
    pub(super) policies: BTreeMap<String, Source>,
    /// The external CAs and the namespace's credentials, by file name.
    pub(super) definitions: Vec<(String, String)>,
}

#[derive(PartialEq)]
pub(super) struct Source {
    /// The file without the rules for Services, or an error that precedes parsing. No Service or pod affects it.
    pub(super) direct: Result<String, String>,
    /// The file with all rules, if some name a Service.
    pub(super) expanded: Option<Result<String, String>>,
    pub(super) notes: Notes,
    /// The result of [`standalone_file`].
    standalone: Result<String, String>,
}

/// The by-products of expanding a Policy.
#[derive(Default, PartialEq)]
pub(super) struct Notes {
    /// The reasons why rules were omitted.
    pub(super) warnings: Vec<String>,
    /// The [`service::origin`] of each rule that a Service expanded to, by rule ID.
    pub(super) origins: BTreeMap<String, String>,
}

/// Replaces a rule by any number of rules, or returns the reason why it grants nothing.
type Expander<'a> = &'a dyn Fn(Value) -> Result<Vec<Value>, String>;

impl Sources {
    pub(crate) fn new(policies: &[&Arc<Policy>], definitions: Vec<(String, String)>, expand: Expander<'_>) -> Self {
        let mut budget = MAX_EXPANDED_LEN;
        let mut files = BTreeMap::new();
        for policy in policies {
            let source = Source::new(policy, expand, budget);
            if let Some(Ok(text)) = &source.expanded {
                budget = budget.saturating_sub(text.len());
            }
            files.insert(file_name(policy), source);
        }

        Self { policies: files, definitions }
    }
}

impl Source {
    fn new(policy: &Policy, expand: Expander<'_>, budget: usize) -> Self {
        let omit_services = |rule: Value| if service::is_named_by(&rule) { Ok(Vec::new()) } else { expand(rule) };
        let mut notes = Notes::default();
        let direct = rules_file(policy, &omit_services, MAX_EXPANDED_LEN, &mut notes);

        let mut expanded = None;
        if policy.spec.rules.iter().any(service::is_named_by) {
            notes = Notes::default();
            expanded = Some(rules_file(policy, expand, budget, &mut notes));
        }

        Self { direct, expanded, notes, standalone: standalone_file(policy) }
    }

    /// Returns whether the Policy passes [`validate`], so that its errors are due to other objects.
    pub(super) fn is_well_formed(&self) -> bool {
        self.standalone.as_ref().is_ok_and(|text| check_syntax(text).is_ok())
    }
}

/// Checks everything about a Policy that does not depend on other objects, which may be applied after it.
pub(crate) fn validate(policy: &Policy) -> Result<(), String> {
    check_syntax(&standalone_file(policy)?)
}

/// Returns the namespaces that `policies` name in `from`.
pub(crate) fn caller_namespaces<'a>(policies: impl Iterator<Item = &'a Arc<Policy>>) -> BTreeSet<String> {
    let sources = policies.flat_map(|policy| &policy.spec.rules).map(|rule| &rule["from"]);
    sources.filter_map(|from| from["namespace"].as_str().or(from["tenant"].as_str())).map(str::to_owned).collect()
}

/// Returns the namespaces of the Services that `policies` name.
pub(crate) fn service_namespaces<'a>(policies: &[&'a Arc<Policy>], own: &'a str) -> BTreeSet<&'a str> {
    let destinations = policies.iter().flat_map(|policy| &policy.spec.rules).map(|rule| &rule["to"]);
    destinations.filter(|to| !to["service"].is_null()).map(|to| to["namespace"].as_str().unwrap_or(own)).collect()
}

/// Formats a diagnostic of the parser or compiler for the author of a Policy.
pub(crate) fn describe(Diagnostic { subject, message, remedy, .. }: &Diagnostic) -> String {
    // The compiler knows only the workloads that have pods.
    if let Some((side, rest)) = message.split_once("unknown workload ") {
        let account = rest.replace("in tenant", "in namespace");
        return format!("{subject}: {side}ServiceAccount {account} has no nova pods now; check the name if it should");
    }

    let remedy = match remedy.as_str() {
        "declare it under credentials" => "ask an administrator to bind a Credential to this namespace".to_owned(),
        "add it under external_cas" => "ask an administrator to add it to the chart's externalCAs".to_owned(),
        _ if remedy.contains("port's protocol") => {
            format!("{remedy}; a Service's appProtocol or a port name such as http sets the protocol")
        }
        _ if remedy.contains("port's mode") => format!("{remedy}; the pod annotation {PORTS_ANNOTATION} sets the mode"),
        _ if message.contains("exactly one kind") => format!("{remedy}; `workload` names a ServiceAccount"),
        _ if message.contains("has no port") => format!("add a containerPort or a Service for it; {remedy}"),
        _ => remedy.clone(),
    };

    if subject.is_empty() { format!("{message}; {remedy}") } else { format!("{subject}: {message}; {remedy}") }
}

/// Includes part of the UID, so that a Policy which is deleted and created again inherits no approved form.
pub(super) fn file_name(policy: &Policy) -> String {
    format!("{}#{:.8}", policy.name_any(), policy.metadata.uid.as_deref().unwrap_or_default())
}

/// Returns the report that tells the parser that `files` exist, but that their objects are unknown.
pub(super) fn unreadable<'a>(files: impl IntoIterator<Item = &'a str>) -> Report {
    let problems = files.into_iter().map(|file| Diagnostic {
        file: file.to_owned(),
        line: 0,
        column: 0,
        subject: String::new(),
        message: String::new(),
        remedy: String::new(),
    });
    Report { problems: problems.collect() }
}

/// Returns the rules file of a Policy, with placeholders for its Services.
fn standalone_file(policy: &Policy) -> Result<String, String> {
    let mut notes = Notes::default();
    let text = rules_file(policy, &service::expand_placeholder, MAX_EXPANDED_LEN, &mut notes)?;
    if notes.warnings.is_empty() { Ok(text) } else { Err(notes.warnings.join(". ")) }
}

fn check_syntax(text: &str) -> Result<(), String> {
    let source = SourceText { file: "policy", text };
    let no_files = |_: &str| Err(std::io::ErrorKind::NotFound.into());
    // With unreadable definitions, the parser accepts any name of a credential or CA.
    let proposal = rules::parse_available(&[source], unreadable(["definitions"]), false, &no_files);

    let problems = proposal.report.problems.iter().filter(|problem| problem.file == source.file);
    let errors: Vec<_> = problems.map(describe).collect();
    if errors.is_empty() { Ok(()) } else { Err(errors.join(". ")) }
}

fn rules_file(policy: &Policy, expand: Expander<'_>, mut budget: usize, notes: &mut Notes) -> Result<String, String> {
    if let Some(key) = policy.spec.unknown.keys().next() {
        return Err(format!("unknown field spec.{key}; check its spelling and indentation"));
    }

    let name = policy.name_any();
    let namespace = policy.namespace().unwrap_or_default();
    let mut lines = Vec::new();
    let mut origins = BTreeMap::new();
    for (index, rule) in policy.spec.rules.iter().enumerate() {
        let invalid = |cause: &str| format!("spec.rules[{index}]: {cause}");
        if rule.to_string().len() > MAX_RULE_LEN {
            return Err(invalid("the rule exceeds 64 KiB; split it"));
        }

        let origin = service::origin(rule);
        let mut rule = rule.as_object().cloned().ok_or_else(|| invalid("expected an object"))?;
        let id = rule.get("id").and_then(Value::as_str).map_or_else(|| index.to_string(), str::to_owned);
        rule.insert("id".to_owned(), id.as_str().into());

        let declared_tenant = rule.insert("tenant".to_owned(), namespace.as_str().into());
        if declared_tenant.is_some_and(|tenant| tenant != *namespace) {
            return Err(invalid("a rule belongs to the namespace of its Policy; remove `tenant`"));
        }

        let mut line = String::new();
        match expand(rule.into()) {
            Ok(rules) => {
                for rule in rules {
                    if let Some(origin) = &origin {
                        origins.insert(rule_id(&name, rule["id"].as_str().unwrap_or_default()), origin.clone());
                    }
                    line += &translate(rule, &name).map_err(invalid)?;
                }
            }
            Err(reason) => notes.warnings.push(format!("rule {}: {reason}", rule_id(&name, &id))),
        }

        budget = budget.checked_sub(line.len()).ok_or("the rules of this namespace are too large; remove some")?;
        lines.push(line);
    }

    notes.origins = origins;
    Ok(format!("[{}]", lines.join("\n")))
}

/// Returns a rule in the syntax of rules files, followed by a comma.
fn translate(mut rule: Value, policy: &str) -> Result<String, &'static str> {
    rule["id"] = rule_id(policy, rule["id"].as_str().unwrap_or_default()).into();
    for side in ["from", "to"] {
        if let Some(Value::Object(side)) = rule.get_mut(side) {
            translate_side(side)?;
        }
    }
    Ok(format!("{rule},"))
}

fn translate_side(side: &mut Map<String, Value>) -> Result<(), &'static str> {
    if let Some(namespace) = side.remove("namespace")
        && side.insert("tenant".to_owned(), namespace).is_some()
    {
        return Err("`tenant` is the same as `namespace`; remove it");
    }

    let mut selects_pods = false;
    if let Some(Value::String(workload)) = side.get_mut("workload") {
        *workload = names::workload_id(workload);
        selects_pods = true;
    }

    if let Some(Value::Object(labels)) = side.get_mut("labels") {
        for (key, mut value) in std::mem::take(labels) {
            if let Value::String(text) = &mut value {
                *text = label_text(text);
            }
            labels.insert(label_text(&key), value);
        }
        selects_pods = true;
    }

    if selects_pods
        && let Some(port) = side.get_mut("port")
        && let Some(number) = port.as_u64().or_else(|| port.as_str()?.parse().ok())
    {
        *port = numbered_port_name(number).into();
    }

    Ok(())
}

/// Returns `POLICY--ID`. A part that has other characters than a rule ID, or is too long, ends in a digest.
fn rule_id(policy: &str, id: &str) -> String {
    let policy = rule_id_part(policy, 45);
    let id = rule_id_part(id, 61 - policy.len());
    format!("{policy}--{id}")
}

fn rule_id_part(text: &str, max_len: usize) -> String {
    if nova_model::is_plain_name(text) && text.len() <= max_len {
        text.to_owned()
    } else {
        names::hashed_label(text, max_len)
    }
}
