//! Chooses one declaration of each object, so that a file cannot take over or pin the objects of another.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use nova_daemon::report::{Diagnostic, Report};
use nova_engine::data::CredentialEntry;
use nova_model::yaml::Position;

use super::{Approved, Declaration, ExternalCa, ObjectId, Proposal, Rule};

/// One declaration of an object in a well-formed file.
#[derive(Clone)]
pub(super) struct Claim {
    pub(super) id: ObjectId,
    pub(super) file: Arc<str>,
    pub(super) position: Position,
    pub(super) subject: String,
    /// The object with its source, or its errors.
    pub(super) object: Result<(String, Object), Report>,
}

/// A parsed object of any kind.
#[derive(Clone)]
pub(super) enum Object {
    ExternalCa(ExternalCa),
    Credential(String, CredentialEntry),
    Rule(Arc<Rule>),
}

/// The name of the CA that uses each subject and public key.
#[derive(Default)]
pub(crate) struct CaKeys(HashMap<Vec<u8>, String>);

/// Adds the winner among the claims to each ID to `proposal`, and returns the new diagnostics.
pub(super) fn resolve(claims: Vec<Claim>, approved: &Approved<'_>, proposal: &mut Proposal) -> Vec<Diagnostic> {
    let mut problems = Vec::new();
    let (mut rules, definitions): (Vec<_>, _) =
        claims.into_iter().partition(|claim| matches!(claim.id, ObjectId::Rule { .. }));
    let mut definitions = winners(definitions, approved, proposal, &mut problems);
    reject_shared_cas(&mut definitions, approved, proposal, &mut problems);
    for claim in definitions {
        claim.add_to(proposal);
    }

    for claim in &mut rules {
        if let Ok((_, Object::Rule(rule))) = &claim.object
            && let Some(report) = proposal.reference_errors(rule)
        {
            proposal.report.problems.extend(report.problems.iter().cloned());
            if rule.adds_tls() {
                proposal.rules.inactive.push(Arc::clone(rule));
            }
            claim.object = Err(report);
        }
    }

    for claim in winners(rules, approved, proposal, &mut problems) {
        claim.add_to(proposal);
    }

    problems
}

/// Prefers the file of the approved form, then a valid declaration, then the first one.
fn winners(
    claims: Vec<Claim>,
    approved: &Approved<'_>,
    proposal: &Proposal,
    problems: &mut Vec<Diagnostic>,
) -> Vec<Claim> {
    let home = |claim: &Claim| approved.get(&claim.id).map(|last| last.file.as_str());
    let order = |claim: &Claim| (home(claim) != Some(&*claim.file), claim.object.is_err());
    let mut best: BTreeMap<&ObjectId, (usize, &Claim)> = BTreeMap::new();
    for (index, claim) in claims.iter().enumerate() {
        let winner = best.entry(&claim.id).or_insert((index, claim));
        if order(claim) < order(winner.1) {
            *winner = (index, claim);
        }
    }

    let mut duplicates = vec![None; claims.len()];
    for (index, claim) in claims.iter().enumerate() {
        if let Some(file) = home(claim)
            && proposal.unparsable.contains(file)
        {
            duplicates[index] = Some(claim.duplicate("last seen", &format!("in {file}, which cannot be read")));
        } else if let Some((winner, Claim { file, position, .. })) = best.get(&claim.id)
            && *winner != index
        {
            let relation = if *winner < index { "first" } else { "also" };
            let of_file = if *file == claim.file { String::new() } else { format!(" of {file}") };
            duplicates[index] = Some(claim.duplicate(relation, &format!("on line {}{of_file}", position.line)));
        }
    }

    let mut winners = Vec::new();
    for (claim, duplicate) in claims.into_iter().zip(duplicates) {
        match duplicate {
            Some(diagnostic) => problems.push(diagnostic),
            None => winners.push(claim),
        }
    }

    winners
}

/// Invalidates each CA that has a certificate of another. An approved CA keeps the certificates that it still declares.
fn reject_shared_cas(
    claims: &mut [Claim],
    approved: &Approved<'_>,
    proposal: &Proposal,
    problems: &mut Vec<Diagnostic>,
) {
    let mut keys = CaKeys::default();
    let by_id: HashMap<_, _> = claims.iter().map(|claim| (&claim.id, claim)).collect();
    for (id, last) in approved.iter().filter(|(id, _)| matches!(id, ObjectId::ExternalCa(_))) {
        let Some(mut old) = super::restore([*last]).rules.external_cas.pop() else { continue };
        match by_id.get(id) {
            Some(Claim { object: Ok((_, Object::ExternalCa(new))), .. }) => {
                let declared: Vec<_> = new.certificates.iter().map(|der| ca_key(der)).collect();
                old.certificates.retain(|der| declared.contains(&ca_key(der)));
            }
            Some(claim) if *claim.file == *last.file => {}
            None if proposal.unparsable.contains(&last.file) => {}
            _ => continue,
        }

        keys.insert(&old);
    }

    for claim in claims {
        let Ok((_, Object::ExternalCa(ca))) = &claim.object else { continue };
        let Some(owner) = keys.insert(ca) else { continue };
        let message = format!("external CA {:?} shares a certificate with {owner:?}", ca.name);
        let problem = claim.diagnostic(message, "declare each CA under one name, and use that name in all rules");
        problems.push(problem.clone());
        claim.object = Err(Report { problems: vec![problem] });
    }
}

/// Returns the subject and the public key, by which the supervisor's `reject_shared_cas` identifies a CA.
fn ca_key(der: &[u8]) -> Vec<u8> {
    x509_parser::parse_x509_certificate(der)
        .map_or_else(|_| der.to_vec(), |(_, parsed)| [parsed.subject().as_raw(), parsed.public_key().raw].concat())
}

impl CaKeys {
    /// Records the certificates of `ca`, unless another CA has one of them. In that case, returns its name.
    pub(crate) fn insert(&mut self, ca: &ExternalCa) -> Option<String> {
        let keys: Vec<_> = ca.certificates.iter().map(|der| ca_key(der)).collect();
        let other = keys.iter().filter_map(|key| self.0.get(key)).find(|owner| **owner != ca.name).cloned();
        if other.is_none() {
            self.0.extend(keys.into_iter().map(|key| (key, ca.name.clone())));
        }
        other
    }
}

impl Claim {
    pub(super) fn add_to(self, proposal: &mut Proposal) {
        match self.object {
            Ok((source, object)) => {
                proposal.objects.insert(self.id, Declaration { file: self.file.to_string(), source, origin: None });
                match object {
                    Object::ExternalCa(ca) => proposal.rules.external_cas.push(ca),
                    Object::Credential(name, entry) => _ = proposal.rules.credentials.insert(name, entry),
                    Object::Rule(rule) => proposal.rules.rules.push(rule),
                }
            }
            Err(report) => _ = proposal.invalid.insert(self.id, report),
        }
    }

    fn duplicate(&self, order: &str, origin: &str) -> Diagnostic {
        let (message, remedy) = match &self.id {
            ObjectId::Rule { .. } => (format!("the id is already used {origin}"), "give every rule a unique id"),
            ObjectId::Credential(name) => (format!("duplicate credential {name:?}, {order} {origin}"), "rename one"),
            ObjectId::ExternalCa(name) => (format!("duplicate external CA {name:?}, {order} {origin}"), "rename one"),
        };
        self.diagnostic(message, remedy)
    }

    fn diagnostic(&self, message: String, remedy: &str) -> Diagnostic {
        let Position { line, column } = self.position;
        let subject = self.subject.clone();
        Diagnostic {
            file: self.file.to_string(),
            line,
            column,
            subject,
            message,
            remedy: remedy.to_owned(),
            code: None,
        }
    }
}
