//! Parses the top level of rules files, and sorts their objects into valid and invalid ones.

use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_daemon::report::Report;
use nova_model::yaml::{self, Node, Reader, Value};
use serde_json::json;

use super::{
    Declaration, ExternalCa, MAX_RULES, ObjectId, PemLoader, Proposal, SourceText, check, credentials, parse, tenants,
};

const MAX_CAS: usize = 64;
const MAX_CREDENTIALS: usize = 1_000;

/// A builder of a [`Proposal`].
pub(super) struct Collector<'a> {
    lab: bool,
    load: PemLoader<'a>,
    proposal: Proposal,
    /// The file and line of the first declaration of each object.
    origins: BTreeMap<ObjectId, (Arc<str>, usize)>,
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
        Self { lab, load, proposal: Proposal::default(), origins: BTreeMap::new() }
    }

    /// Adds the objects of one file, without checking their references.
    pub(super) fn add(&mut self, SourceText { file: name, text }: SourceText<'_>) {
        let mut report = Report::default();
        let root = yaml::parse(name, text, &mut report);
        let mut reader = Reader { file: name, subject: String::new(), report: &mut report };
        let sections = root.as_ref().and_then(|root| read_sections(&mut reader, root)).unwrap_or_default();
        let rules = sections.rules.map_or(&[][..], |list| reader.list(list, "rules", MAX_RULES));
        let is_well_formed = reader.report.is_empty();
        if let Some(list) = sections.revoked_profiles {
            self.proposal.rules.revoked_profiles.extend(parse::read_revoked_profiles(&mut reader, list));
        }
        let mut file = OpenFile { name: name.into(), is_well_formed, report };
        self.add_external_cas(&mut file, sections.external_cas);
        self.add_credentials(&mut file, &sections);
        self.add_rules(&mut file, rules);
        self.proposal.unparsable.extend((!is_well_formed).then(|| name.to_owned()));
        self.proposal.report.problems.append(&mut file.report.problems);
    }

    pub(super) fn finish(self) -> Proposal {
        self.proposal
    }

    fn add_external_cas(&mut self, file: &mut OpenFile, nodes: &[Node]) {
        let load = self.load;
        for node in nodes {
            let id = scalar(node, "name").map(ObjectId::ExternalCa);
            let ca = self.admit(file, id, node, |reader| {
                let ca = parse::read_external_ca(reader, node, load)?;
                Some((json!({ "external_cas": [inline_ca(&ca)], "rules": [] }), ca))
            });
            self.proposal.rules.external_cas.extend(ca);
        }
    }

    fn add_credentials(&mut self, file: &mut OpenFile, sections: &Sections<'_>) {
        let file_tenant = tenants::sole_tenant(sections.rules);
        for node in sections.credentials {
            let credential = self.admit(file, scalar(node, "name").map(ObjectId::Credential), node, |reader| {
                let (name, entry) = credentials::read_credential(reader, node, file_tenant.as_ref())?;
                let mut source = to_json(node);
                source["tenant"] = entry.tenant.as_str().into();
                Some((json!({ "credentials": [source], "rules": [] }), (name, entry)))
            });
            self.proposal.rules.credentials.extend(credential);
        }
    }

    fn add_rules(&mut self, file: &mut OpenFile, nodes: &[Node]) {
        let (name, lab) = (Arc::clone(&file.name), self.lab);
        for node in nodes {
            let id = scalar(node, "tenant").zip(scalar(node, "id")).map(|(tenant, id)| ObjectId::Rule { tenant, id });
            let rule = self.admit(file, id, node, |reader| {
                let rule = parse::read_rule(reader, node, &name)?;
                check::rule(reader, &rule, lab);
                Some((json!({ "rules": [to_json(node)] }), rule))
            });
            self.proposal.rules.rules.extend(rule);
        }
    }

    /// Reads one object with `read`, which also returns its source. Returns the object if it is valid and the first
    /// with its ID.
    fn admit<T>(
        &mut self,
        file: &mut OpenFile,
        id: Option<ObjectId>,
        node: &Node,
        read: impl FnOnce(&mut Reader<'_>) -> Option<(serde_json::Value, T)>,
    ) -> Option<T> {
        let mut report = Report::default();
        let mut reader = Reader { file: &file.name, subject: String::new(), report: &mut report };
        let object = read(&mut reader);
        let id = id.filter(|id| file.is_well_formed && self.claim(id, &file.name, node, &mut reader));
        file.report.append(report.clone());
        let Some((mut source, object)) = object.filter(|_| report.is_empty()) else {
            self.proposal.invalid.insert(id?, report);
            return None;
        };
        source.sort_all_objects();
        self.proposal.objects.insert(id?, Declaration { file: file.name.to_string(), source: source.to_string() });
        Some(object)
    }

    /// Records the first declaration of `id`, or reports a later one and returns `false`.
    fn claim(&mut self, id: &ObjectId, file: &Arc<str>, node: &Node, reader: &mut Reader<'_>) -> bool {
        let (first_file, line) = match self.origins.entry(id.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert((Arc::clone(file), node.position.line));
                return true;
            }
        };
        let origin = if first_file == file { format!("line {line}") } else { format!("line {line} of {first_file}") };
        let (message, remedy) = match id {
            ObjectId::Rule { .. } => (format!("the id is already used on {origin}"), "give every rule a unique id"),
            ObjectId::Credential(name) => (format!("duplicate credential {name:?}, first on {origin}"), "rename one"),
            ObjectId::ExternalCa(name) => (format!("duplicate external CA {name:?}, first on {origin}"), "rename one"),
        };
        reader.fail(node.position, message, remedy);
        false
    }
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
