//! The statuses of Policies and Approvals.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use kube::ResourceExt;
use nova_kube_api::approval::{Approval, ApprovalStatus};
use nova_kube_api::policy::{Policy, PolicyStatus};
use nova_model::TenantSettings;
use nova_policy::compile::{Excess, excess, forbidden_tokens};
use nova_policy::review::Held;
use nova_policy::rules::{Rule, RuleSet};
use serde_json::Value;

use super::gate::{Findings, Reviewed};
use super::select::{Half, Selector, peer_namespace};
use super::source::file_name;
use crate::profiles::Verdicts;
use crate::writes::{Write, ready_condition, shorten};

/// Maximum number of errors, and of warnings, in a status.
const MAX_MESSAGES: usize = 16;
/// Maximum size of the held changes in a status. The others appear once these are approved.
const MAX_HELD_BYTES: usize = 256 << 10;

const AUDIT_WARNING: &str = "the namespace is in audit mode, so calls without a rule are allowed; remove its label \
                             nova.io/mode to enforce the rules";

/// The warnings that depend on pods and on the namespace's settings.
#[derive(Default)]
pub(crate) struct Warnings {
    /// By the file name of the Policy.
    by_policy: BTreeMap<String, Vec<String>>,
    /// The rules that a ceiling forbids entirely, likewise. Each has one message.
    forbidden: BTreeMap<String, Vec<String>>,
    for_all: Option<String>,
}

impl Warnings {
    /// Combines the compiler's `problems`, by rule ID, with checks that are specific to Kubernetes. `peers` are the
    /// rules of other namespaces that name this one.
    pub(crate) fn new<'a>(
        reviewed: &Reviewed,
        settings: &TenantSettings,
        problems: &BTreeMap<String, Vec<String>>,
        peers: impl Iterator<Item = &'a Arc<Rule>>,
        selector: &Selector<'_>,
    ) -> Self {
        let mut halves: HashMap<_, Half> = HashMap::new();
        for rule in peers {
            let half = halves.entry((rule.caller_tenant(), rule.callee_tenant())).or_default();
            selector.add_half(half, rule);
        }

        let mut warnings = Self { for_all: settings.audit.then(|| AUDIT_WARNING.to_owned()), ..Self::default() };
        for rule in &reviewed.rules.rules {
            let id = &rule.entry.id;
            let half = halves.get(&(rule.caller_tenant(), rule.callee_tenant()));

            // Only a namespace that the peer admits may learn its ports.
            let ports =
                if half.is_some() && !settings.ceilings.is_empty() { selector.port_numbers(rule) } else { Vec::new() };
            warnings.add_ceilings(rule, &ports, settings);
            warnings.add_forbidden_tokens(rule, &reviewed.rules, settings);

            let own = warnings.by_policy.entry(rule.file.to_string()).or_default();
            if reviewed.policies.get(&*rule.file).is_some_and(|findings| findings.explained.contains(id)) {
                continue;
            }

            // The compiler's problems name the peer's workloads, which only a namespace that it admits may learn.
            if peer_namespace(rule).is_none() || half.is_some() {
                own.extend(problems.get(id).into_iter().flatten().cloned());
            }

            if let Some(peer) = peer_namespace(rule)
                && !half.is_some_and(|half| selector.overlaps(half, rule))
            {
                own.push(format!(
                    "rule {id}: no rule in namespace {peer} allows this call between running pods; both namespaces \
                     need one, so add a Policy there that names namespace {}",
                    rule.tenant
                ));
            }

            if let Some(account) = selector.ambiguous_caller(rule) {
                own.push(format!(
                    "rule {id}: the callees cannot tell the pods of ServiceAccount {account} apart, so they also admit \
                     those with another rule for the same ServiceAccount and port; give each app its own ServiceAccount"
                ));
            }
        }

        warnings
    }

    fn add_forbidden_tokens(&mut self, rule: &Rule, set: &RuleSet, settings: &TenantSettings) {
        for ceiling in &settings.ceilings {
            for name in forbidden_tokens(rule, set, ceiling) {
                self.by_policy.entry(rule.file.to_string()).or_default().push(format!(
                    "rule {}: PolicyCeiling {} forbids the token endpoint of Credential {name}; ask a cluster \
                     administrator",
                    rule.entry.id, ceiling.name
                ));
            }
        }
    }

    fn add_ceilings(&mut self, rule: &Rule, callee_ports: &[u16], settings: &TenantSettings) {
        for ceiling in &settings.ceilings {
            let excess = excess(rule, callee_ports, ceiling);
            let (messages, effect) = match excess {
                Excess::None => continue,
                Excess::Some => (&mut self.by_policy, "some of its destinations"),
                Excess::All => (&mut self.forbidden, "its destination, so it grants nothing"),
            };

            messages.entry(rule.file.to_string()).or_default().push(format!(
                "rule {}: PolicyCeiling {} forbids {effect}; change the rule, or ask a cluster administrator",
                rule.entry.id, ceiling.name
            ));

            if matches!(excess, Excess::All) {
                return;
            }
        }
    }
}

/// Returns the state of `policy`, and the write that brings its status up to date. `outages` are the reasons why nodes
/// lack the namespace's current rules.
pub(crate) fn policy_update(
    policy: &Policy,
    reviewed: &Reviewed,
    warnings: &Warnings,
    outages: &[String],
) -> (&'static str, Option<Write>) {
    let file = file_name(policy);
    let none = Findings::default();
    let unset = PolicyStatus::default();
    let findings = reviewed.policies.get(&file).unwrap_or(&none);
    let previous = policy.status.as_ref().unwrap_or(&unset);

    let forbidden = warnings.forbidden.get(&file).map_or(&[][..], Vec::as_slice);
    let others = findings.warnings.iter().chain(warnings.by_policy.get(&file).into_iter().flatten());
    let warnings = outages.iter().chain(forbidden).chain(&warnings.for_all).chain(others);
    let warnings: Vec<_> = warnings.take(MAX_MESSAGES).map(|text| shorten(text)).collect();
    let (state, message) = match (findings.errors.first(), findings.held.first(), warnings.first()) {
        (Some(error), ..) => ("Invalid", error.clone()),
        (_, Some(held), _) => ("Held", describe_held(held)),
        (.., Some(outage)) if !outages.is_empty() => ("Degraded", outage.clone()),
        (.., Some(excess)) if !forbidden.is_empty() => ("Limited", excess.clone()),
        (.., Some(warning)) => ("Active", format!("warning: {warning}")),
        _ => ("Active", "all rules are in force".to_owned()),
    };

    let ready = ready_condition(&policy.metadata, &previous.conditions, state == "Active", state, &message);
    let needs_approval = findings.held.iter().any(|held| !held.risks.is_empty());
    let status = PolicyStatus {
        state: state.to_owned(),
        message: ready.message.clone(),
        observed_generation: policy.metadata.generation.unwrap_or_default(),
        conditions: vec![ready.clone()],
        rules_in_force: findings.rules_in_force - i64::try_from(forbidden.len()).unwrap_or_default(),
        errors: findings.errors.iter().take(MAX_MESSAGES).map(|text| shorten(text)).collect(),
        warnings,
        held: held_changes(&findings.held),
        approve_with: if needs_approval { approval_commands(policy) } else { Vec::new() },
    };

    if status == *previous {
        return (state, None);
    }
    (state, Some(Write::status(policy, &status, &ready, &previous.conditions)))
}

/// Returns the write that brings the status of `approval` up to date. An accepted one stays so, although it is spent.
pub(crate) fn approval_update(approval: &Approval, reviewed: &Reviewed, profiles: &Verdicts) -> Option<Write> {
    let previous = approval.status.clone().unwrap_or_default();
    let generation = approval.metadata.generation.unwrap_or_default();
    if previous.state == "Accepted" && previous.observed_generation == generation {
        return None;
    }

    let uid = approval.uid()?;
    let (state, message) = match reviewed.verdicts.get(&uid).or(profiles.get(&uid)) {
        Some(Ok(key_id)) => ("Accepted", format!("signed with key {key_id}")),
        Some(Err(reason)) => ("Refused", reason.clone()),
        None => ("Unused", "no such change is held in this namespace".to_owned()),
    };

    let ready = ready_condition(&approval.metadata, &previous.conditions, state == "Accepted", state, &message);
    let status = ApprovalStatus {
        state: state.to_owned(),
        message: ready.message.clone(),
        observed_generation: generation,
        conditions: vec![ready.clone()],
    };

    if status == previous {
        return None;
    }
    Some(Write::status(approval, &status, &ready, &previous.conditions))
}

fn describe_held(Held { object, risks, waits_for, .. }: &Held) -> String {
    let risks: Vec<_> = risks.iter().map(|risk| format!("{} ({})", risk.detail, risk.kind)).collect();
    match waits_for {
        Some(other) if risks.is_empty() => format!("{object} waits for {other}"),
        _ => format!("{object} needs approval: {}; see status.approveWith", risks.join(", ")),
    }
}

fn held_changes(held: &[Held]) -> Vec<Value> {
    let mut size = 0;
    let mut changes = Vec::new();
    for change in held.iter().filter_map(|held| serde_json::to_value(held).ok()) {
        size += change.to_string().len();
        if size > MAX_HELD_BYTES {
            break;
        }
        changes.push(change);
    }
    changes
}

fn approval_commands(policy: &Policy) -> Vec<String> {
    let namespace = policy.namespace().unwrap_or_default();
    let name = policy.name_any();
    vec![
        format!("kubectl -n {namespace} get policies.nova.io {name} -o jsonpath='{{.status}}' > held.json"),
        "nova-policy approve --held held.json --key \"$KEY\" --key-id \"$KEY_ID\" --kubernetes -o approval.json".into(),
        format!("kubectl -n {namespace} create -f approval.json"),
    ]
}
