//! Translates each Policy to the contents of a rules file, so that `nova_policy` remains the only validator of rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kube::ResourceExt;
use nova_daemon::report::{Diagnostic, DiagnosticCode, Report};
use nova_kube_api::names::{self, PORTS_ANNOTATION};
use nova_kube_api::policy::Policy;
use nova_policy::rules::{self, ANY, Approved, Destination, Rule};
use nova_policy::service::{self, Expansion};
use nova_policy::spec::{DestinationSpec, PortRef, RuleSpec, RulesSpec, SourceSpec};
use serde_json::Value;

use crate::credentials::RequiredServers;
use crate::pods::{label_text, numbered_port_name};

/// Maximum size of a rule before a Service expands it.
const MAX_RULE_LEN: usize = 64 << 10;
/// Maximum length of an error that quotes a rule, in characters.
const MAX_ERROR_LEN: usize = 2_000;
/// Maximum size of a namespace's expanded rules that is kept in memory. The gate has a lower limit.
const MAX_EXPANDED_LEN: usize = 4 << 20;

/// The rules files of a namespace.
#[derive(Default, PartialEq)]
pub(crate) struct Sources {
    /// The file of each Policy, by [`file_name`].
    pub(super) policies: BTreeMap<String, Source>,
    /// The external CAs and the namespace's credentials, by file name.
    pub(super) definitions: Vec<(String, RulesSpec)>,
    pub(super) servers: RequiredServers,
}

#[derive(PartialEq)]
pub(super) struct Source {
    /// The file without the rules for Services, or an error that precedes validation. No Service or pod affects it.
    pub(super) direct: Result<Translated, String>,
    /// The file with all rules, if some name a Service.
    pub(super) expanded: Option<Result<Translated, String>>,
    pub(super) notes: Notes,
    /// The result of [`standalone_file`].
    standalone: Result<Translated, String>,
}

/// The rules of a Policy, without the keys that only Kubernetes has.
#[derive(Default, PartialEq)]
pub(super) struct Translated {
    pub(super) spec: RulesSpec,
    /// The size of the rules as JSON, in which the gate stores them.
    pub(super) size: usize,
}

/// The by-products of expanding a Policy.
#[derive(Default, PartialEq)]
pub(super) struct Notes {
    /// The reasons why rules were omitted.
    pub(super) warnings: Vec<String>,
    /// The [`service::origin`] of each rule that a Service expanded to, by rule ID.
    pub(super) origins: BTreeMap<String, String>,
    /// The IDs of the standby rules.
    pub(super) standby: BTreeSet<String>,
    /// The IDs of the rules whose lack of effect a warning explains.
    pub(super) explained: BTreeSet<String>,
}

/// Replaces a rule by any number of rules, or returns the reason why it grants nothing.
type Expander<'a> = &'a dyn Fn(RuleSpec) -> Result<Expansion, String>;

impl Sources {
    pub(crate) fn new(
        policies: &[&Arc<Policy>],
        definitions: Vec<(String, RulesSpec)>,
        servers: RequiredServers,
        expand: Expander<'_>,
    ) -> Self {
        let mut budget = MAX_EXPANDED_LEN;
        let mut files = BTreeMap::new();
        for policy in policies {
            let source = Source::new(policy, expand, budget);
            if let Some(Ok(expanded)) = &source.expanded {
                budget = budget.saturating_sub(expanded.size);
            }
            files.insert(file_name(policy), source);
        }

        Self { policies: files, definitions, servers }
    }
}

impl Source {
    fn new(policy: &Policy, expand: Expander<'_>, budget: usize) -> Self {
        let omit_services =
            |rule: RuleSpec| if rule.to.service.is_some() { Ok(Expansion::default()) } else { expand(rule) };
        let mut notes = Notes::default();
        let direct = rules_file(policy, &omit_services, MAX_EXPANDED_LEN, &mut notes);

        let mut expanded = None;
        if policy.spec.rules.iter().any(|rule| rule["to"]["service"].is_string()) {
            notes = Notes::default();
            expanded = Some(rules_file(policy, expand, budget, &mut notes));
        }

        Self { direct, expanded, notes, standalone: standalone_file(policy) }
    }

    /// Returns whether the Policy passes [`validate`], so that its errors are due to other objects.
    pub(super) fn is_well_formed(&self) -> bool {
        self.standalone.as_ref().is_ok_and(|file| check_syntax(&file.spec).is_ok())
    }
}

/// Checks everything about a Policy that does not depend on other objects, which may be applied after it.
pub(crate) fn validate(policy: &Policy) -> Result<(), String> {
    check_syntax(&standalone_file(policy)?.spec)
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

/// Formats a diagnostic of the compiler about `rule` for the author of a Policy.
pub(crate) fn describe_mismatch(rule: &Rule, problem: &Diagnostic) -> String {
    // The compiler knows only the workloads that have pods.
    let account = match (problem.code, &rule.from, &rule.to) {
        (Some(DiagnosticCode::UnknownCaller), rules::Source::Workload(name), _) => {
            format!("from: ServiceAccount \"{name}\" in namespace \"{}\"", rule.caller_tenant())
        }
        (Some(DiagnosticCode::UnknownCallee), _, Destination::Workload { workload, .. }) => {
            format!("to: ServiceAccount \"{workload}\" in namespace \"{}\"", rule.callee_tenant())
        }
        _ => return describe(problem),
    };

    format!("{}: {account} has no nova pods now; check the name if it should", problem.subject)
}

/// Formats a diagnostic for the author of a Policy.
pub(super) fn describe(Diagnostic { subject, message, remedy, code, .. }: &Diagnostic) -> String {
    let remedy = match code {
        Some(DiagnosticCode::UnknownCredential) => {
            "ask an administrator to bind a Credential to this namespace".to_owned()
        }
        Some(DiagnosticCode::UnknownCa) => "ask an administrator to add it to the chart's externalCAs".to_owned(),
        Some(DiagnosticCode::PortProtocol) => {
            format!("{remedy}; a Service's appProtocol or a port name such as http sets the protocol")
        }
        Some(DiagnosticCode::PortMode) => format!("{remedy}; the pod annotation {PORTS_ANNOTATION} sets the mode"),
        Some(DiagnosticCode::PeerKind) => format!("{remedy}; `workload` names a ServiceAccount"),
        Some(DiagnosticCode::UnknownPort) => format!("add a containerPort or a Service for it; {remedy}"),
        _ => remedy.clone(),
    };

    if subject.is_empty() { format!("{message}; {remedy}") } else { format!("{subject}: {message}; {remedy}") }
}

/// Includes part of the UID, so that a Policy which is deleted and created again inherits no approved form.
pub(super) fn file_name(policy: &Policy) -> String {
    format!("{}#{:.8}", policy.name_any(), policy.metadata.uid.as_deref().unwrap_or_default())
}

/// Returns the report that tells the validator that `files` exist, but that their objects are unknown.
pub(super) fn unreadable<'a>(files: impl IntoIterator<Item = &'a str>) -> Report {
    let problems = files.into_iter().map(|file| Diagnostic { file: file.to_owned(), ..Diagnostic::default() });
    Report { problems: problems.collect() }
}

/// Returns the rules file of a Policy, with placeholders for its Services.
fn standalone_file(policy: &Policy) -> Result<Translated, String> {
    let mut notes = Notes::default();
    let expand = |rule| service::expand_placeholder(rule).map_err(|error| error.to_string());
    let file = rules_file(policy, &expand, MAX_EXPANDED_LEN, &mut notes)?;
    if notes.warnings.is_empty() { Ok(file) } else { Err(notes.warnings.join(". ")) }
}

fn check_syntax(spec: &RulesSpec) -> Result<(), String> {
    const FILE: &str = "policy";

    // With unreadable definitions, the validator accepts any name of a credential or CA.
    let proposal = rules::validate_update(&[(FILE, spec)].into(), unreadable(["definitions"]), &Approved::new());

    let problems = proposal.report.problems.iter().filter(|problem| problem.file == FILE);
    let errors: Vec<_> = problems.map(describe).collect();
    if errors.is_empty() { Ok(()) } else { Err(errors.join(". ")) }
}

fn rules_file(policy: &Policy, expand: Expander<'_>, budget: usize, notes: &mut Notes) -> Result<Translated, String> {
    if let Some(key) = policy.spec.unknown.keys().next() {
        return Err(format!("unknown field spec.{key}; check its spelling and indentation"));
    }

    let name = policy.name_any();
    let namespace = policy.namespace().unwrap_or_default();
    let mut file = Translated::default();
    let mut origins = BTreeMap::new();
    for (index, written) in policy.spec.rules.iter().enumerate() {
        let invalid = |cause: &str| format!("spec.rules[{index}]: {cause}");
        let mut rule = read_rule(written, &namespace).map_err(|cause| invalid(&cause))?;
        let id = rule.id.get_or_insert_with(|| index.to_string()).clone();
        let origin = service::origin(&rule);

        let Expansion { rules, standby, warning } =
            expand(rule).unwrap_or_else(|reason| Expansion { warning: Some(reason), ..Expansion::default() });

        let full_id = |rule: &RuleSpec| rule_id(&name, rule.id.as_deref().unwrap_or_default());
        notes.standby.extend(standby.iter().map(full_id));
        if let Some(warning) = warning {
            notes.warnings.push(format!("rule {}: {warning}", rule_id(&name, &id)));
            notes.explained.extend(rules.iter().map(full_id));
        }

        for mut rule in rules.into_iter().chain(standby) {
            let id = full_id(&rule);
            if let Some(origin) = &origin {
                origins.insert(id.clone(), origin.clone());
            }
            rule.id = Some(id);
            translate(&mut rule).map_err(invalid)?;

            file.size += serde_json::to_vec(&rule).map_or(0, |json| json.len());
            file.spec.rules.push(rule);
        }

        if file.size > budget {
            return Err("the rules of this namespace are too large; remove some".to_owned());
        }
    }

    notes.origins = origins;
    Ok(file)
}

/// Reads a rule of a Policy in `namespace`, and sets its tenant.
fn read_rule(written: &Value, namespace: &str) -> Result<RuleSpec, String> {
    if written.to_string().len() > MAX_RULE_LEN {
        return Err("the rule exceeds 64 KiB; split it".to_owned());
    }

    let mut rule = RuleSpec::from_value(written).map_err(|error| format!("{:.MAX_ERROR_LEN$}", error.to_string()))?;
    let declared_tenant = rule.tenant.replace(namespace.to_owned());
    if declared_tenant.is_some_and(|tenant| tenant != namespace) {
        return Err("a rule belongs to the namespace of its Policy; remove `tenant`".to_owned());
    }

    apply_defaults(&mut rule, namespace);
    Ok(rule)
}

/// Makes a `namespace` by itself select all its nova pods, and gives `ordinary_pods` the Policy's own.
fn apply_defaults(RuleSpec { from, to, .. }: &mut RuleSpec, own: &str) {
    if from.namespace.is_some() && *from == (SourceSpec { namespace: from.namespace.clone(), ..Default::default() }) {
        from.workload = Some(ANY.to_owned());
    }

    let whole_namespace =
        DestinationSpec { namespace: to.namespace.clone(), port: to.port.clone(), ..Default::default() };
    if to.namespace.is_some() && *to == whole_namespace {
        to.workload = Some(ANY.to_owned());
    }

    if let Some(pods) = &mut from.ordinary_pods {
        pods.namespace.get_or_insert_with(|| own.to_owned());
    }
}

/// Replaces namespaces, ServiceAccounts, pod labels and port numbers with their names in the workload table.
fn translate(RuleSpec { from, to, .. }: &mut RuleSpec) -> Result<(), &'static str> {
    for (namespace, tenant) in [(&mut from.namespace, &mut from.tenant), (&mut to.namespace, &mut to.tenant)] {
        if let Some(namespace) = namespace.take()
            && tenant.replace(namespace).is_some()
        {
            return Err("`tenant` is the same as `namespace`; remove it");
        }
    }

    for workload in from.workload.iter_mut().chain(&mut to.workload).filter(|name| *name != ANY) {
        *workload = names::workload_id(workload);
    }
    for labels in from.labels.iter_mut().chain(&mut to.labels) {
        *labels = labels.iter().map(|(key, value)| (label_text(key), label_text(value))).collect();
    }

    let selects_pods = to.workload.is_some() || to.labels.is_some();
    if selects_pods && let Some(number) = to.port.as_ref().and_then(PortRef::number) {
        to.port = Some(PortRef::Name(numbered_port_name(u64::from(number))));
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
