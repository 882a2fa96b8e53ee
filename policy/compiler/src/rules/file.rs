//! Parses the top level of rules files, and sorts their objects into valid and invalid ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_daemon::report::Report;
use nova_model::yaml::{self, Node, Reader, Value};
use nova_proto::ids::{RuleId, TenantId};
use serde_json::json;

use super::claims::{self, Claim, Object};
use super::{
    Approved, ExternalCa, MAX_RULES, ObjectId, PartialRuleId, PemLoader, Proposal, SourceText, check, credentials,
    parse, tenants,
};

const MAX_CAS: usize = 64;
const MAX_CREDENTIALS: usize = 1_000;

/// A builder of a [`Proposal`].
pub(super) struct Collector<'a> {
    lab: bool,
    load: PemLoader<'a>,
    pub(super) collected: Collected,
}

/// The contents of some files, before duplicates and references are resolved.
#[derive(Default)]
pub(super) struct Collected {
    pub(super) proposal: Proposal,
    pub(super) claims: Vec<Claim>,
    /// The diagnostics of each file.
    reports: BTreeMap<String, Report>,
}

/// The lists of a file.
#[derive(Default)]
struct Sections<'n> {
    external_cas: &'n [Node],
    credentials: &'n [Node],
    revoked_profiles: Option<&'n Node>,
    rules: Option<&'n Node>,
}

/// The file that is being read.
struct OpenFile {
    name: Arc<str>,
    /// If this is not set, objects are only read for their diagnostics.
    is_well_formed: bool,
    report: Report,
}

impl<'a> Collector<'a> {
    pub(super) fn new(lab: bool, load: PemLoader<'a>) -> Self {
        Self { lab, load, collected: Collected::default() }
    }

    /// Adds the objects of one file, without checking their references.
    pub(super) fn add(&mut self, SourceText { file: name, text }: SourceText<'_>) {
        let mut report = Report::default();
        let root = parse_document(name, text, &mut report);
        self.add_document(name, root.as_ref(), report);
    }

    /// Adds the objects of a document, whose syntax errors are in `report`.
    pub(super) fn add_document(&mut self, name: &str, root: Option<&Node>, mut report: Report) {
        let mut reader = Reader { file: name, subject: String::new(), report: &mut report };
        let sections = root.and_then(|root| read_sections(&mut reader, root)).unwrap_or_default();
        let rules = sections.rules.map_or(&[][..], |list| reader.list(list, "rules", MAX_RULES));
        let is_well_formed = reader.report.is_empty();

        if let Some(list) = sections.revoked_profiles {
            self.collected.proposal.rules.revoked_profiles.extend(parse::read_revoked_profiles(&mut reader, list));
        }

        let mut file = OpenFile { name: name.into(), is_well_formed, report };
        self.add_external_cas(&mut file, sections.external_cas);
        self.add_credentials(&mut file, &sections);
        self.add_rules(&mut file, rules);
        if !is_well_formed {
            self.collected.proposal.unparsable.insert(name.to_owned());
        }
        self.collected.reports.entry(name.to_owned()).or_default().problems.append(&mut file.report.problems);
    }

    fn add_external_cas(&mut self, file: &mut OpenFile, nodes: &[Node]) {
        let load = self.load;
        for node in nodes {
            let id = scalar(node, "name").map(ObjectId::ExternalCa);
            self.admit(file, id, node, |reader| {
                let ca = parse::read_external_ca(reader, node, load)?;
                Some((json!({ "external_cas": [inline_ca(&ca)], "rules": [] }), Object::ExternalCa(ca)))
            });
        }
    }

    fn add_credentials(&mut self, file: &mut OpenFile, sections: &Sections<'_>) {
        let file_tenant = tenants::sole_tenant(sections.rules);
        let lab = self.lab;
        for node in sections.credentials {
            self.admit(file, scalar(node, "name").map(ObjectId::Credential), node, |reader| {
                let (name, entry) = credentials::read_credential(reader, node, file_tenant.as_ref())?;
                check::credential(reader, &entry, node.position, lab);

                let mut source = to_json(node);
                source["tenant"] = entry.tenant.as_str().into();
                Some((json!({ "credentials": [source], "rules": [] }), Object::Credential(name, entry)))
            });
        }
    }

    fn add_rules(&mut self, file: &mut OpenFile, nodes: &[Node]) {
        let name = Arc::clone(&file.name);
        let lab = self.lab;
        for node in nodes {
            let id = scalar(node, "tenant").zip(scalar(node, "id")).map(|(tenant, id)| ObjectId::Rule { tenant, id });
            self.admit(file, id, node, |reader| {
                let rule = parse::read_rule(reader, node, &name)?;
                check::rule(reader, &rule, lab);
                Some((json!({ "rules": [to_json(node)] }), Object::Rule(Arc::new(rule))))
            });

            if let Some(partial) = partial_id(node) {
                self.collected.proposal.unidentified.entry(name.to_string()).or_default().insert(partial);
            }
        }
    }

    /// Reads one object with `read`, which also returns its source, and records its claim to `id`.
    fn admit(
        &mut self,
        file: &mut OpenFile,
        id: Option<ObjectId>,
        node: &Node,
        read: impl FnOnce(&mut Reader<'_>) -> Option<(serde_json::Value, Object)>,
    ) {
        let mut report = Report::default();
        let mut reader = Reader { file: &file.name, subject: String::new(), report: &mut report };
        let object = read(&mut reader);
        let subject = reader.subject;
        file.report.append(report.clone());
        let Some(id) = id else { return };
        if !file.is_well_formed {
            return;
        }

        let object = match object {
            Some((mut source, object)) if report.is_empty() => {
                source.sort_all_objects();
                Ok((source.to_string(), object))
            }
            _ => Err(report),
        };
        self.collected.claims.push(Claim {
            id,
            file: Arc::clone(&file.name),
            position: node.position,
            subject,
            object,
        });
    }
}

impl Collected {
    /// Adds the contents of further files, except for their claims.
    pub(super) fn extend(&mut self, other: &Self) {
        self.proposal.rules.revoked_profiles.extend(other.proposal.rules.revoked_profiles.clone());
        self.proposal.unidentified.extend(other.proposal.unidentified.clone());
        self.proposal.unparsable.extend(other.proposal.unparsable.clone());
        self.reports.extend(other.reports.clone());
    }

    /// Resolves duplicates and checks references. `unreadable` has a diagnostic for each file that was not added.
    pub(super) fn resolve(mut self, unreadable: Report, approved: &Approved<'_>) -> Proposal {
        self.proposal.unparsable.extend(unreadable.problems.iter().map(|problem| problem.file.clone()));
        self.proposal.report.problems.extend(unreadable.problems);
        for problem in claims::resolve(std::mem::take(&mut self.claims), approved, &mut self.proposal) {
            self.reports.entry(problem.file.clone()).or_default().append(Report { problems: vec![problem] });
        }

        let mut proposal = self.finish();
        proposal.report.sort();
        proposal
    }

    /// Returns the proposal. Claims that were not resolved are taken as they are.
    pub(super) fn finish(mut self) -> Proposal {
        for claim in self.claims {
            claim.add_to(&mut self.proposal);
        }

        self.proposal.report.problems.extend(self.reports.into_values().flat_map(|report| report.problems));
        self.proposal
    }
}

/// Parses a rules file. Commenting out its last rule leaves an empty list, because an invalid file would keep that rule
/// in force. A blank file is still an error, since it may be about to be written.
fn parse_document(name: &str, text: &str, report: &mut Report) -> Option<Node> {
    let mut lines = text.lines().map(str::trim).filter(|line| !matches!(*line, "" | "---")).peekable();
    let has_only_comments = lines.peek().is_some() && lines.all(|line| line.starts_with('#'));
    let mut root = yaml::parse(name, if has_only_comments { "[]" } else { text }, report)?;

    if let Value::Map(members) = &mut root.value
        && let Some((.., rules)) = members.iter_mut().find(|(key, _, node)| key == "rules" && node.is_null())
    {
        rules.value = Value::List(Vec::new());
    }

    Some(root)
}

fn read_sections<'n>(reader: &mut Reader<'_>, root: &'n Node) -> Option<Sections<'n>> {
    if let Value::List(_) = root.value {
        return Some(Sections { rules: Some(root), ..Sections::default() });
    }

    let map = reader.map(root, "the file", &parse::FILE_KEYS)?;
    let mut list = |key, max| map.get(key).map_or(&[][..], |list| reader.list(list, key, max));
    Some(Sections {
        external_cas: list("external_cas", MAX_CAS),
        credentials: list("credentials", MAX_CREDENTIALS),
        revoked_profiles: map.get("revoked_profiles"),
        rules: reader.require(&map, "rules", "[]"),
    })
}

/// Returns the readable part of a rule whose tenant or ID is unreadable.
fn partial_id(rule: &Node) -> Option<PartialRuleId> {
    let id = scalar(rule, "id").filter(|id| RuleId::new(id.as_str()).is_ok());
    let Some(id) = id else { return Some(PartialRuleId::fields_of(&to_json(rule))) };
    let has_tenant = scalar(rule, "tenant").is_some_and(|tenant| TenantId::new(tenant.as_str()).is_ok());
    (!has_tenant).then_some(PartialRuleId::Id(id))
}

/// Returns the value of `key` if it can be part of an [`ObjectId`].
fn scalar(node: &Node, key: &str) -> Option<String> {
    let Value::Scalar { text, .. } = &tenants::member(node, key)?.value else { return None };
    (text.len() <= 253 && !text.contains('/')).then(|| text.clone())
}

/// Converts a node to JSON that parses to the same object. Quoting matters only for booleans.
fn to_json(node: &Node) -> serde_json::Value {
    match &node.value {
        Value::Scalar { text, plain: true } if text == "true" || text == "false" => (text == "true").into(),
        Value::Scalar { text, .. } => text.as_str().into(),
        Value::List(items) => items.iter().map(to_json).collect(),
        Value::Map(members) => members.iter().map(|(key, _, value)| (key.clone(), to_json(value))).collect(),
    }
}

/// Returns the declaration of `ca` with its certificates instead of a file name.
fn inline_ca(ca: &ExternalCa) -> serde_json::Value {
    if ca.certificates.is_empty() {
        return json!({ "name": ca.name, "federated": true });
    }
    let encode = |der| format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", STANDARD.encode(der));
    json!({ "name": ca.name, "pem": ca.certificates.iter().map(encode).collect::<String>() })
}
