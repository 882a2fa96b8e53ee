//! Detects that `app_credentials` stops recognizing a header or query parameter.
//!
//! Besides the usual names, a filter checks those that the caller's credentials for the host declare. Revoking such a
//! credential would let the app send its own key under that name through the host's other rules.

use std::collections::{BTreeSet, HashMap};

use nova_engine::credential_names::{self, fold};
use nova_engine::data::CredentialEntry;

use super::risk::{Risk, RiskKind};
use super::scope;
use crate::rules::{Destination, HostPattern, Rule, RuleSet};

/// The custom names of each credential during a step.
pub(super) struct CustomNames<'a> {
    /// The names after the step.
    current: NamesByCredential<'a>,
    /// The names that the step takes out of the definitions.
    removed: NamesByCredential<'a>,
}

/// A header or parameter that filters recognize for a host only because a credential declares it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CustomName<'a> {
    host: &'a str,
    field: Field,
}

/// A part of a request, with its folded name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Field {
    Header(String),
    Parameter(String),
}

type NamesByCredential<'a> = HashMap<&'a String, BTreeSet<CustomName<'a>>>;

impl<'a> CustomNames<'a> {
    /// Indexes the `definitions` in force after a step, and the earlier forms of those that it has `replaced`.
    pub(super) fn new(definitions: &'a RuleSet, replaced: &'a RuleSet) -> Self {
        let current = names_by_credential(definitions);

        let mut removed = names_by_credential(replaced);
        for (credential, names) in &mut removed {
            names.retain(|name| current.get(credential).is_none_or(|kept| !kept.contains(name)));
        }

        Self { current, removed }
    }

    /// Returns the names that a rule in force stops declaring.
    pub(super) fn dropped_by(&self, rule: &Rule, stays_in_force: bool) -> impl Iterator<Item = &CustomName<'a>> {
        rule.credentials().flat_map(move |credential| {
            let revoked = self.current.get(credential).filter(|_| !stays_in_force);
            self.removed.get(credential).into_iter().chain(revoked).flatten()
        })
    }

    /// Returns whether `rule` declares `name` after the step.
    pub(super) fn is_declared_by(&self, rule: &Rule, name: &CustomName<'a>) -> bool {
        rule.credentials().filter_map(|credential| self.current.get(credential)).any(|names| names.contains(name))
    }

    /// Returns what an approver of `rule` should know about an overlapping rule that has been `revoked`.
    pub(super) fn risks(&self, rule: &Rule, revoked: &Rule) -> Vec<Risk> {
        if rule.app_credentials.is_allow() {
            return Vec::new();
        }

        let mut risks = Vec::new();
        for credential in revoked.credentials().filter(|name| rule.credentials().all(|own| own != *name)) {
            // The names of a removed definition are no longer known.
            if self.current.get(credential).is_none_or(|names| !names.is_empty()) {
                let detail = format!("may no longer filter the header or parameter of credential {credential}");
                risks.push(Risk::new(RiskKind::FilterRelaxed, detail));
            }
        }

        risks
    }
}

impl CustomName<'_> {
    /// Returns whether `rule` may filter this name for a caller of the rule that is `declaring` it.
    pub(super) fn is_filtered_by(&self, rule: &Rule, declaring: &Rule) -> bool {
        let has_host = match &rule.to {
            Destination::External { host, .. } if host.is_any() => true,
            Destination::External { host: HostPattern::Exact(host), .. } => host.as_str() == self.host,
            Destination::External { host: HostPattern::Suffix(suffix), .. } => self.host.ends_with(suffix),
            _ => false,
        };
        has_host && !rule.app_credentials.is_allow() && scope::sources_overlap(&rule.from, &declaring.from)
    }
}

fn names_by_credential(definitions: &RuleSet) -> NamesByCredential<'_> {
    definitions.credentials.iter().map(|(name, entry)| (name, names_of(entry))).collect()
}

fn names_of(credential: &CredentialEntry) -> BTreeSet<CustomName<'_>> {
    let headers = credential.form.headers().map(|name| fold(name.bytes()));
    let headers = headers.filter(|name| !credential_names::is_header(name)).map(Field::Header);

    let parameters = credential.form.parameters().map(|name| fold(name.bytes()));
    let parameters = parameters.filter(|name| !credential_names::is_parameter(name)).map(Field::Parameter);

    let mut names = BTreeSet::new();
    for field in headers.chain(parameters) {
        names.extend(credential.hosts.iter().map(|host| CustomName { host, field: field.clone() }));
    }
    names
}
