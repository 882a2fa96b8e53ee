//! The contents of several rules files, in which each object is valid or invalid by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use nova_daemon::report::Report;
use nova_model::yaml::Reader;
use serde::{Deserialize, Serialize, Serializer};

use super::{Destination, Rule, RuleSet, Source, check, parse};

/// An input file held in memory.
#[derive(Debug, Clone, Copy)]
pub struct SourceText<'a> {
    /// File name shown in diagnostics.
    pub file: &'a str,
    /// YAML source.
    pub text: &'a str,
}

/// The objects that a set of rules files declares.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Proposal {
    /// The valid objects. Rules are ordered by file name, then by position.
    pub rules: RuleSet,
    /// The declaration of each valid object. That of a rule must not change once a gate has reviewed the rule.
    pub objects: BTreeMap<ObjectId, Declaration>,
    /// The errors of each invalid object. Those of one without a readable ID are only in `report`.
    pub invalid: BTreeMap<ObjectId, Report>,
    /// The invalid rules without a readable identity, by file.
    pub unidentified: BTreeMap<String, BTreeSet<PartialRuleId>>,
    /// Files whose objects are unknown, because the file cannot be read or its structure is invalid.
    pub unparsable: BTreeSet<String>,
    /// All diagnostics. Their number is limited per file, so that one file cannot hide those of another.
    pub report: Report,
}

/// The identity of an object, which does not depend on the file that declares it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(try_from = "String")]
pub enum ObjectId {
    /// A rule, written `rule/TENANT/ID`.
    Rule {
        /// The tenant that owns the rule.
        tenant: String,
        /// The rule's ID within the tenant.
        id: String,
    },
    /// A credential declaration, written `credential/NAME`.
    Credential(String),
    /// An external CA, written `external_ca/NAME`.
    ExternalCa(String),
}

/// The readable part of an invalid rule, by which it is matched to its last valid form.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PartialRuleId {
    /// The ID of a rule whose tenant is unreadable.
    Id(String),
    /// All other known fields of a rule whose ID is unreadable. Comparing only `from` and `to` could keep a wider rule
    /// for the same pair in force after its removal.
    Fields(String),
}

/// A string that is not an [`ObjectId`].
#[derive(Debug, thiserror::Error)]
#[error("invalid object {0:?}: expected rule/TENANT/ID, credential/NAME or external_ca/NAME")]
pub struct ParseObjectIdError(String);

/// The text of one valid object, from which [`restore`](super::restore) rebuilds it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declaration {
    /// The file that declares the object.
    pub file: String,
    /// A rules file with only this object, as JSON with sorted keys. It does not depend on any other file.
    pub source: String,
    /// An opaque key for the reference, such as a Kubernetes Service port, from which a driver resolved a rule's `to`
    /// and `tls`. `None` if the author wrote them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
}

/// The last approved form of each object.
pub type Approved<'a> = BTreeMap<&'a ObjectId, &'a Declaration>;

impl Proposal {
    /// Returns whether the file of `last` declares the object with errors now, or cannot be parsed.
    pub(crate) fn is_unknown(&self, id: &ObjectId, last: &Declaration) -> bool {
        let is_in_file = |report: &Report| report.problems.iter().any(|problem| problem.file == last.file);
        self.invalid.get(id).is_some_and(is_in_file)
            || self.unparsable.contains(&last.file)
            || self.is_unidentified(id, last)
    }

    /// Returns whether the file of a rule has an invalid rule without a readable identity that matches it.
    fn is_unidentified(&self, id: &ObjectId, last: &Declaration) -> bool {
        let ObjectId::Rule { id, .. } = id else { return false };
        let Some(broken) = self.unidentified.get(&last.file) else { return false };
        let source: serde_json::Value = serde_json::from_str(&last.source).unwrap_or_default();
        broken.contains(&PartialRuleId::Id(id.clone()))
            || source.pointer("/rules/0").is_some_and(|rule| broken.contains(&PartialRuleId::fields_of(rule)))
    }

    /// Returns the errors in the references of `rule`, if any. A rule is not blamed for the errors of the object that
    /// it refers to, which may still be in force in an earlier form.
    pub(super) fn reference_errors(&self, rule: &Rule) -> Option<Report> {
        let is_unknown = |id: ObjectId| {
            self.invalid.contains_key(&id) || (!self.unparsable.is_empty() && !self.objects.contains_key(&id))
        };
        self.rules.reference_errors(rule).filter(|_| !self.rules.dependencies(rule).any(is_unknown))
    }
}

impl PartialRuleId {
    /// Returns the [`Self::Fields`] of a rule in JSON form.
    pub(super) fn fields_of(rule: &serde_json::Value) -> Self {
        let members = rule.as_object().into_iter().flatten();
        let known = members.filter(|(key, _)| *key != "id" && parse::is_rule_key(key));
        let mut fields: serde_json::Value = known.map(|(key, value)| (key.clone(), value.clone())).collect();
        fields.sort_all_objects();
        Self::Fields(fields.to_string())
    }
}

impl RuleSet {
    /// Returns whether the set has the credential and the external CAs of `rule`, and they permit it.
    pub(crate) fn permits(&self, rule: &Rule) -> bool {
        self.reference_errors(rule).is_none()
    }

    /// Returns the objects that `rule` names, and the CAs of its credentials' token endpoints.
    pub(crate) fn dependencies(&self, rule: &Rule) -> impl Iterator<Item = ObjectId> {
        let token_cas = rule.credentials().filter_map(|name| self.credentials.get(name)?.token_ca());
        rule.references().chain(token_cas.cloned().map(ObjectId::ExternalCa))
    }

    fn reference_errors(&self, rule: &Rule) -> Option<Report> {
        let subject = format!("rule {}", rule.entry.id);
        let mut report = Report::default();
        check::references(&mut Reader { file: &rule.file, subject, report: &mut report }, rule, self);
        report.into_result().err()
    }
}

impl Rule {
    /// Returns the identity of this rule.
    pub fn object_id(&self) -> ObjectId {
        ObjectId::Rule { tenant: self.tenant.to_string(), id: self.entry.id.clone() }
    }

    pub(crate) fn has_references(&self) -> bool {
        self.references().next().is_some()
    }

    /// Returns the names of all credentials that this rule can inject.
    pub fn credentials(&self) -> impl Iterator<Item = &String> {
        let first = Some(&self.entry.credential).filter(|name| !name.is_empty());
        first.into_iter().chain(&self.additional_credentials)
    }

    /// Returns the credentials and the external CAs that this rule names.
    pub fn references(&self) -> impl Iterator<Item = ObjectId> {
        let client_ca = if let Source::External { ca, .. } = &self.from { Some(ca) } else { None };
        let server_ca = if let Destination::External { ca, .. } = &self.to { ca.as_ref() } else { None };
        let cas = client_ca.into_iter().chain(server_ca).cloned().map(ObjectId::ExternalCa);
        cas.chain(self.credentials().cloned().map(ObjectId::Credential))
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rule { tenant, id } => write!(f, "rule/{tenant}/{id}"),
            Self::Credential(name) => write!(f, "credential/{name}"),
            Self::ExternalCa(name) => write!(f, "external_ca/{name}"),
        }
    }
}

impl FromStr for ObjectId {
    type Err = ParseObjectIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split('/').collect::<Vec<_>>()[..] {
            ["rule", tenant, id] => Ok(Self::Rule { tenant: tenant.to_owned(), id: id.to_owned() }),
            ["credential", name] => Ok(Self::Credential(name.to_owned())),
            ["external_ca", name] => Ok(Self::ExternalCa(name.to_owned())),
            _ => Err(ParseObjectIdError(text.to_owned())),
        }
    }
}

impl Serialize for ObjectId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl TryFrom<String> for ObjectId {
    type Error = ParseObjectIdError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}
