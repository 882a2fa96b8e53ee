//! The change gate of one namespace. Rules are only ever compared within a tenant, so namespaces are independent.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{Read, Write};
use std::sync::Arc;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use k8s_openapi::ByteString;
use kube::ResourceExt;
use nova_bundle::{SigningKey, VerifyKeys};
use nova_daemon::report::Report;
use nova_kube_api::approval::{Approval, SignedChange};
use nova_model::{Port, Table};
use nova_policy::review::{self, Approvals, BundleSigner, Gate, Held};
use nova_policy::rules::{self, ObjectId, Proposal, Rule, RuleSet};
use nova_proto::ids::PortName;

use super::source::{Sources, Translated, describe, unreadable};
use crate::pods::{Variant, is_numbered_port_name};

/// Maximum size of the rules of a namespace, about 10,000 ordinary ones. It bounds the delay that one namespace can
/// cause for the revocations of others.
const MAX_RULE_BYTES: usize = 2 << 20;
/// Maximum size of a stored gate. In base64, it stays below the 1.5 MiB that etcd accepts.
const MAX_STORED_BYTES: usize = 1 << 20;
const UNSTORED_WARNING: &str = "the rules of this namespace are too large to store, so they count as new after the \
                                controller restarts; remove some";
const OVERSIZED_SERVICES_ERROR: &str = "the rules with to.service expand beyond the size limit of this namespace, so they \
                                        grant nothing; remove some, or use to.labels";
/// Maximum number of signatures that one review verifies.
const MAX_SIGNATURES: usize = 2000;

/// The approved state of a namespace.
pub(crate) struct NamespaceGate(Gate);

/// The inputs of a review that requires approvals.
pub(crate) struct Approvers<'a> {
    pub(crate) keys: &'a VerifyKeys,
    /// The key that signs bundles, which may not approve.
    pub(crate) signer: &'a SigningKey,
    pub(crate) approvals: &'a [&'a Arc<Approval>],
    pub(crate) variants: &'a [Arc<Variant>],
}

/// The result of a review.
#[derive(Default)]
pub(crate) struct Reviewed {
    /// The rules in force, with their credentials.
    pub(crate) rules: RuleSet,
    /// The value of `PolicyState.spec.gate`.
    pub(crate) stored: Option<ByteString>,
    /// The findings for each Policy, by file name.
    pub(super) policies: BTreeMap<String, Findings>,
    /// The approver's key ID or the reason for the refusal, by UID of each Approval that names a held change.
    pub(super) verdicts: BTreeMap<String, Result<String, String>>,
}

#[derive(Default)]
pub(super) struct Findings {
    pub(super) errors: Vec<String>,
    pub(super) warnings: Vec<String>,
    /// The IDs of the rules whose lack of effect `warnings` explains.
    pub(super) explained: BTreeSet<String>,
    pub(super) held: Vec<Held>,
    pub(super) rules_in_force: i64,
}

impl NamespaceGate {
    /// Restores a stored gate. Without one, nothing is approved. `id` must be random.
    pub(crate) fn restore(stored: Option<&ByteString>, id: &str) -> Self {
        let Some(stored) = stored else { return Self(Gate::new(id)) };
        match Self::decode(stored) {
            Some(gate) => gate,
            None => {
                tracing::error!("failed to decode a PolicyState, so the rules of its namespace count as new");
                Self(Gate::new(id))
            }
        }
    }

    /// Puts the valid and approved changes in force. Without `approvers`, every valid change is.
    pub(crate) fn review(&mut self, sources: &Sources, approvers: Option<Approvers<'_>>, last: &Reviewed) -> Reviewed {
        let (mut proposal, mut errors) = self.propose(sources);
        self.0.accept_definitions(&proposal);

        let mut verdicts = BTreeMap::new();
        let mut review = match approvers {
            Some(approvers) => self.review_signed(&mut proposal, &approvers, last, &mut verdicts),
            None => self.0.review(&proposal, &port_table(&[]), Approvals::NotRequired),
        };
        review.withhold(|rule| is_standby(rule, sources) || !sources.servers.permits(rule));

        let mut policies = BTreeMap::new();
        let stored = self.encode();
        for (file, source) in &sources.policies {
            let mut warnings = Vec::new();
            if stored.is_none() {
                warnings.push(UNSTORED_WARNING.to_owned());
            }
            warnings.extend_from_slice(&source.notes.warnings);

            let errors = errors.remove(file).unwrap_or_default();
            policies.insert(
                file.clone(),
                Findings { errors, warnings, explained: source.notes.explained.clone(), ..Findings::default() },
            );
        }

        let limits = review::ineffective_limits(&review.rules.rules);
        let plaintext = review::plaintext_warnings(&review.rules.rules, &BTreeMap::new());
        for warning in limits.iter().map(review::IneffectiveLimit::diagnostic).chain(plaintext) {
            policies.entry(warning.file.clone()).or_default().warnings.push(describe(&warning));
        }
        for rule in &review.rules.rules {
            policies.entry(rule.file.to_string()).or_default().rules_in_force += 1;
        }
        attach_held_changes(&proposal, &review, &mut policies);

        Reviewed { rules: review.rules, stored, policies, verdicts }
    }

    /// Validates the files. A Policy that is malformed or too large counts as unreadable, so all its rules keep their
    /// approved form. In any other, the invalid rules count as removed: admission has accepted the edit, so its
    /// revocations must take effect.
    fn propose(&self, sources: &Sources) -> (Proposal, BTreeMap<String, Vec<String>>) {
        let approved = self.0.approved();
        let mut errors = BTreeMap::new();
        let mut selected = select_rules(sources, &approved, &mut errors);

        let mut proposal = validate_sources(sources, &approved, &selected, Report::default());
        for problem in proposal.report.problems.iter().filter(|problem| sources.policies.contains_key(&problem.file)) {
            errors.entry(problem.file.clone()).or_default().push(describe(problem));
        }
        let failed: BTreeSet<_> =
            proposal.invalid.keys().filter(|id| !proposal.objects.contains_key(*id)).cloned().collect();

        selected.retain(|file, _| !errors.contains_key(*file) || sources.policies[*file].is_well_formed());
        let skipped: Vec<_> = errors.keys().map(String::as_str).filter(|file| !selected.contains_key(file)).collect();
        if !skipped.is_empty() {
            proposal = validate_sources(sources, &approved, &selected, unreadable(skipped));
        }

        // The second pass accepts unknown references, because an unreadable file might declare them.
        let unresolved = proposal.rules.rules.extract_if(.., |rule| failed.contains(&rule.object_id()));
        proposal.rules.inactive.extend(unresolved.filter(|rule| rule.adds_tls()));
        proposal.objects.retain(|id, _| !failed.contains(id));
        proposal.invalid.retain(|id, _| !matches!(id, ObjectId::Rule { .. }));

        attach_origins(sources, &mut proposal);
        (proposal, errors)
    }

    /// Finds the held changes, judges each Approval by them, and applies the valid ones.
    fn review_signed(
        &mut self,
        proposal: &mut Proposal,
        approvers: &Approvers<'_>,
        last: &Reviewed,
        verdicts: &mut BTreeMap<String, Result<String, String>>,
    ) -> review::Review {
        let table = port_table(approvers.variants);
        self.0.pin_port_numbers(proposal, &table, |name| is_numbered_port_name(name.as_str()));
        self.0.apply_revocations(proposal);

        let signer = BundleSigner::Key(approvers.signer);
        let signed = |approvals| Approvals::Signed { approvals, approvers: approvers.keys, signer };
        let review = self.0.review(proposal, &table, signed(&[]));
        let held: HashMap<&str, &Held> = review.held.iter().map(|held| (held.object.as_str(), held)).collect();

        let mut approvals = approvers.approvals.to_vec();
        approvals.sort_by_key(|approval| std::cmp::Reverse(approval.creation_timestamp()));

        let mut valid = Vec::new();
        let mut budget = MAX_SIGNATURES;
        for object in approvals {
            let uid = object.uid().unwrap_or_default();
            let mut results = Vec::new();
            if let Some(Ok(key_id)) = last.verdicts.get(&uid) {
                results.push(Ok(key_id.clone()));
            }

            for SignedChange { object, sha256, jws } in object.spec.approvals.iter().cloned() {
                if budget == 0 {
                    break;
                }
                let Some(held) = held.get(object.as_str()) else { continue };

                let approval = review::Approval { object, sha256, jws };
                let result = held.check(&approval, approvers.keys, signer).map_err(|error| error.to_string());
                if result.is_ok() {
                    valid.push(approval);
                }
                results.push(result);
                budget -= 1;
            }

            if let Some(verdict) = results.into_iter().min() {
                verdicts.insert(uid, verdict);
            }
        }

        if valid.is_empty() { review } else { self.0.review(proposal, &table, signed(&valid)) }
    }

    /// Returns `None` if the gate is too large. The next leader then approves nothing that this one did.
    fn encode(&self) -> Option<ByteString> {
        let json = serde_json::to_vec(&self.0).ok()?;

        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&json).ok()?;
        let bytes = encoder.finish().ok()?;

        if bytes.len() <= MAX_STORED_BYTES { Some(ByteString(bytes)) } else { None }
    }

    fn decode(stored: &ByteString) -> Option<Self> {
        let mut json = Vec::new();
        GzDecoder::new(&stored.0[..]).read_to_end(&mut json).ok()?;
        serde_json::from_slice(&json).ok().map(Self)
    }
}

/// Validates the definitions, and the `selected` rules of the Policies.
fn validate_sources(
    sources: &Sources,
    approved: &rules::Approved<'_>,
    selected: &BTreeMap<&str, &Translated>,
    unreadable: Report,
) -> Proposal {
    let mut specs = BTreeMap::new();
    for (file, translated) in selected {
        specs.insert(*file, &translated.spec);
    }
    for (file, spec) in &sources.definitions {
        specs.insert(file, spec);
    }

    rules::validate_update(&specs, unreadable, approved)
}

/// Returns the rules of each Policy that fits the size limit, and adds the errors that precede validation.
///
/// The rules in force are charged first, because they stay if a Policy fails. The rules for Services are charged last
/// and fail separately, so that a Service with many targets cannot freeze a Policy.
fn select_rules<'a>(
    sources: &'a Sources,
    approved: &rules::Approved<'_>,
    errors: &mut BTreeMap<String, Vec<String>>,
) -> BTreeMap<&'a str, &'a Translated> {
    let mut in_force: HashMap<&str, usize> = HashMap::new();
    for (_, rule) in approved.iter().filter(|(id, _)| matches!(id, ObjectId::Rule { .. })) {
        *in_force.entry(&rule.file).or_default() += rule.source.len();
    }

    let size_in_force = |file: &String| in_force.get(file.as_str()).copied().unwrap_or_default();
    let mut left = MAX_RULE_BYTES.saturating_sub(sources.policies.keys().map(size_in_force).sum());

    let mut selected = BTreeMap::new();
    for (file, source) in &sources.policies {
        let rules = match &source.direct {
            Ok(rules) => rules,
            Err(error) => {
                errors.insert(file.clone(), vec![error.clone()]);
                continue;
            }
        };

        let growth = rules.size.saturating_sub(size_in_force(file));
        if growth <= left {
            left -= growth;
            selected.insert(file.as_str(), rules);
        } else {
            let error = format!("the rules of this namespace exceed {} MiB; remove some", MAX_RULE_BYTES >> 20);
            errors.insert(file.clone(), vec![error]);
        }
    }

    for (file, source) in &sources.policies {
        let Some(expanded) = &source.expanded else { continue };
        let Some(rules) = selected.get_mut(file.as_str()) else { continue };

        let charged = rules.size.max(size_in_force(file));
        match expanded {
            Ok(expanded) if expanded.size <= charged + left => {
                left -= expanded.size.saturating_sub(charged);
                *rules = expanded;
            }
            Ok(_) => errors.entry(file.clone()).or_default().push(OVERSIZED_SERVICES_ERROR.to_owned()),
            Err(error) => errors.entry(file.clone()).or_default().push(error.clone()),
        }
    }

    selected
}

fn is_standby(rule: &Rule, sources: &Sources) -> bool {
    // A held rule may have the ID of a rule for the Service's host, which stays in force.
    let source = sources.policies.get(&*rule.file).filter(|_| rule.to.workload_port().is_some());
    source.is_some_and(|source| source.notes.standby.contains(&rule.entry.id))
}

/// Records which Service port each expanded rule stands for.
fn attach_origins(sources: &Sources, proposal: &mut Proposal) {
    for (object, declaration) in &mut proposal.objects {
        if let ObjectId::Rule { id, .. } = object
            && let Some(source) = sources.policies.get(&declaration.file)
        {
            declaration.origin = source.notes.origins.get(id).cloned();
        }
    }
}

/// Adds each held change to the findings of the Policies that it concerns.
fn attach_held_changes(proposal: &Proposal, review: &review::Review, policies: &mut BTreeMap<String, Findings>) {
    if review.held.is_empty() {
        return;
    }

    let held: HashMap<&str, &Held> = review.held.iter().map(|held| (held.object.as_str(), held)).collect();
    let rules = proposal.rules.rules.iter().chain(&review.rules.rules);
    let affected: BTreeSet<_> = rules.flat_map(|rule| objects_of(rule).map(|object| (&*rule.file, object))).collect();

    for (file, object) in affected {
        let findings = policies.entry(file.to_owned()).or_default();
        if let Some(&change) = held.get(object.as_str()) {
            findings.held.push(change.clone());
        }
    }
}

/// Returns the objects whose held changes concern `rule`.
fn objects_of(rule: &Rule) -> impl Iterator<Item = String> {
    let ports = rule.excluded_ports.iter().map(|(workload, port)| format!("port/{workload}/{port}"));
    rule.references().chain([rule.object_id()]).map(|id| id.to_string()).chain(ports)
}

/// Returns a table in which each port appears under every name that rules can use for it.
fn port_table(variants: &[Arc<Variant>]) -> Table {
    let mut endpoints = Vec::with_capacity(variants.len());
    for variant in variants {
        let mut ports = Vec::new();
        for (port, names) in variant.workload().ports.iter().zip(&variant.ports) {
            for name in names.aliases().filter_map(|alias| PortName::new(alias).ok()) {
                ports.push(Port { name, ..port.clone() });
            }
        }

        let mut row = variant.row.clone();
        row.endpoint.workload.ports = ports;
        endpoints.push(row);
    }

    Table::new("", endpoints)
}
