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
use nova_daemon::report::{Diagnostic, Report};
use nova_kube_api::approval::{Approval, SignedChange};
use nova_model::{Port, Table};
use nova_policy::review::{self, Approvals, BundleSigner, Gate, Held};
use nova_policy::rules::{self, ObjectId, Proposal, Rule, RuleSet, SourceText};
use nova_proto::ids::PortName;

use super::source::{Sources, describe};
use crate::pods::Variant;

/// Maximum size of the rules of a namespace, about 10,000 ordinary ones. It bounds the delay that one namespace can
/// cause for the revocations of others.
const MAX_RULE_BYTES: usize = 2 << 20;
/// Maximum size of a stored gate. In base64, it stays below the 1.5 MiB that etcd accepts.
const MAX_STORED_BYTES: usize = 1 << 20;
const UNSTORED_WARNING: &str = "the rules of this namespace are too large to store, so they count as new after the \
                                controller restarts; remove some";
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
    pub(super) held: Vec<Held>,
    pub(super) rules_in_force: i64,
}

impl NamespaceGate {
    /// Restores a stored gate. Without one, nothing is approved. `id` must be random.
    pub(crate) fn restore(stored: Option<&ByteString>, id: &str) -> Self {
        let decode = |stored: &ByteString| {
            let mut json = Vec::new();
            GzDecoder::new(&stored.0[..]).read_to_end(&mut json).ok()?;
            serde_json::from_slice(&json).ok()
        };

        let gate = stored.and_then(decode);
        if stored.is_some() && gate.is_none() {
            tracing::error!("failed to decode a PolicyState, so the rules of its namespace count as new");
        }

        Self(gate.unwrap_or_else(|| Gate::new(id)))
    }

    /// Puts the valid and approved changes in force. Without `approvers`, every valid change is.
    pub(crate) fn review(&mut self, sources: &Sources, approvers: Option<Approvers<'_>>, last: &Reviewed) -> Reviewed {
        let (proposal, mut errors) = self.propose(sources);
        self.0.accept_definitions(&proposal);

        let mut verdicts = BTreeMap::new();
        let review = match approvers {
            Some(approvers) => self.review_signed(&proposal, &approvers, last, &mut verdicts),
            None => self.0.review(&proposal, &port_table(&[]), Approvals::NotRequired),
        };

        let mut policies = BTreeMap::new();
        let stored = self.encode();
        for (file, source) in &sources.policies {
            let warnings = stored.is_none().then(|| UNSTORED_WARNING.to_owned()).into_iter();
            let errors = errors.remove(file).unwrap_or_default();
            let warnings = warnings.chain(source.warnings.clone()).collect();
            policies.insert(file.clone(), Findings { errors, warnings, ..Findings::default() });
        }

        for rule in &review.rules.rules {
            policies.entry(rule.file.to_string()).or_default().rules_in_force += 1;
        }

        let held: HashMap<&str, &Held> = review.held.iter().map(|held| (held.object.as_str(), held)).collect();
        let rules = proposal.rules.rules.iter().chain(&review.rules.rules).filter(|_| !held.is_empty());
        let affected = rules.flat_map(|rule| objects_of(rule).map(|object| (&*rule.file, object)));
        for (file, object) in affected.collect::<BTreeSet<_>>() {
            policies.entry(file.to_owned()).or_default().held.extend(held.get(object.as_str()).copied().cloned());
        }

        Reviewed { rules: review.rules, stored, policies, verdicts }
    }

    /// Parses the files. A Policy with any error counts as unreadable, so all its rules keep their approved form.
    fn propose(&self, sources: &Sources) -> (Proposal, BTreeMap<String, Vec<String>>) {
        let approved = self.0.approved();
        let mut errors = check_sizes(sources, &approved);
        let parse = |errors: &BTreeMap<String, Vec<String>>, unreadable: Report| {
            let policies = sources.policies.iter().filter(|(file, _)| !errors.contains_key(*file));
            let policies = policies.filter_map(|(file, source)| Some((file, source.text.as_ref().ok()?)));
            let files = policies.chain(sources.definitions.iter().map(|(file, text)| (file, text)));
            let files: Vec<_> = files.map(|(file, text)| SourceText { file, text }).collect();
            rules::parse_update(&files, unreadable, &approved, false, &|_| Err(std::io::ErrorKind::NotFound.into()))
        };

        let proposal = parse(&errors, Report::default());
        for problem in proposal.report.problems.iter().filter(|problem| sources.policies.contains_key(&problem.file)) {
            errors.entry(problem.file.clone()).or_default().push(describe(problem));
        }

        if errors.is_empty() {
            return (proposal, errors);
        }

        let unreadable = errors.keys().map(|file| {
            let (subject, message, remedy) = Default::default();
            Diagnostic { file: file.clone(), line: 0, column: 0, subject, message, remedy }
        });
        (parse(&errors, Report { problems: unreadable.collect() }), errors)
    }

    /// Finds the held changes, judges each Approval by them, and applies the valid ones.
    fn review_signed(
        &mut self,
        proposal: &Proposal,
        approvers: &Approvers<'_>,
        last: &Reviewed,
        verdicts: &mut BTreeMap<String, Result<String, String>>,
    ) -> review::Review {
        let table = port_table(approvers.variants);
        let signer = BundleSigner::Key(approvers.signer);
        let signed = |approvals| Approvals::Signed { approvals, approvers: approvers.keys, signer };
        let review = self.0.review(proposal, &table, signed(&[]));
        let held: HashMap<&str, &Held> = review.held.iter().map(|held| (held.object.as_str(), held)).collect();
        let mut valid = Vec::new();
        let mut budget = MAX_SIGNATURES;
        let mut approvals = approvers.approvals.to_vec();
        approvals.sort_by_key(|approval| std::cmp::Reverse(approval.creation_timestamp()));

        for object in approvals {
            let uid = object.uid().unwrap_or_default();
            let mut results: Vec<_> =
                last.verdicts.get(&uid).filter(|last| last.is_ok()).cloned().into_iter().collect();
            for SignedChange { object, sha256, jws } in object.spec.approvals.iter().cloned() {
                let Some(held) = held.get(object.as_str()).filter(|_| budget > 0) else { continue };
                let approval = review::Approval { object, sha256, jws };
                let result = held.check(&approval, approvers.keys, signer).map_err(|error| error.to_string());
                valid.extend(result.is_ok().then_some(approval));
                results.push(result);
                budget -= 1;
            }

            verdicts.extend(results.into_iter().min().map(|verdict| (uid, verdict)));
        }

        if valid.is_empty() { review } else { self.0.review(proposal, &table, signed(&valid)) }
    }

    /// Returns `None` if the gate is too large. The next leader then approves nothing that this one did.
    fn encode(&self) -> Option<ByteString> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&serde_json::to_vec(&self.0).ok()?).ok()?;
        encoder.finish().ok().filter(|bytes| bytes.len() <= MAX_STORED_BYTES).map(ByteString)
    }
}

/// Returns the errors that precede parsing. The rules in force are charged first, because they stay if a Policy fails.
fn check_sizes(sources: &Sources, approved: &rules::Approved<'_>) -> BTreeMap<String, Vec<String>> {
    let mut in_force: HashMap<&str, usize> = HashMap::new();
    for (_, rule) in approved.iter().filter(|(id, _)| matches!(id, ObjectId::Rule { .. })) {
        *in_force.entry(&rule.file).or_default() += rule.source.len();
    }

    let size_in_force = |file: &String| in_force.get(file.as_str()).copied().unwrap_or_default();
    let mut left = MAX_RULE_BYTES.saturating_sub(sources.policies.keys().map(size_in_force).sum());
    let errors = sources.policies.iter().filter_map(|(file, source)| {
        let growth = match &source.text {
            Ok(text) => text.len().saturating_sub(size_in_force(file)),
            Err(error) => return Some((file.clone(), vec![error.clone()])),
        };
        let too_large = || format!("the rules of this namespace exceed {} MiB; remove some", MAX_RULE_BYTES >> 20);
        left.checked_sub(growth).map(|rest| left = rest).is_none().then(|| (file.clone(), vec![too_large()]))
    });
    errors.collect()
}

/// Returns the objects whose held changes concern `rule`.
fn objects_of(rule: &Rule) -> impl Iterator<Item = String> {
    let ports = rule.excluded_ports.iter().map(|(workload, port)| format!("port/{workload}/{port}"));
    rule.references().chain([rule.object_id()]).map(|id| id.to_string()).chain(ports)
}

/// Returns a table in which each port appears under every name that rules can use for it.
fn port_table(variants: &[Arc<Variant>]) -> Table {
    let rows = variants.iter().map(|variant| {
        let ports = variant.workload().ports.iter().zip(&variant.ports).flat_map(|(port, names)| {
            names.aliases().filter_map(move |name| Some(Port { name: PortName::new(name).ok()?, ..port.clone() }))
        });
        let mut row = variant.row.clone();
        row.endpoint.workload.ports = ports.collect();
        row
    });
    Table { trust_domain: String::new(), endpoints: rows.collect() }
}
