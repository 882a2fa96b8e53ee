//! Parses PolicyCeilings, and derives the settings of a namespace from them and from its labels.

use kube::ResourceExt;
use kube::api::ObjectMeta;
use kube::core::{Selector, SelectorExt};
use nova_daemon::report::Report;
use nova_kube_api::ceiling::PolicyCeiling;
use nova_kube_api::names::{AUDIT_MODE, MODE_LABEL};
use nova_model::yaml::{Node, Position, Reader};
use nova_model::{Ceiling, TenantSettings};

use crate::cache::Objects;

/// A PolicyCeiling as the controller keeps it.
#[derive(PartialEq)]
pub(crate) struct ScopedCeiling {
    namespaces: Selector,
    ceiling: Ceiling,
}

impl ScopedCeiling {
    pub(crate) fn parse(object: &PolicyCeiling) -> Result<Self, String> {
        Ok(Self { namespaces: parse_selector(object)?, ceiling: parse_limits(object)? })
    }

    /// Parses an object that may have bypassed the webhook. If it is invalid, it allows nothing.
    pub(crate) fn or_closed(object: &PolicyCeiling) -> Self {
        Self::parse(object).unwrap_or_else(|error| {
            let name = object.name_any();
            tracing::error!("PolicyCeiling {name} is invalid, so it allows nothing: {error}");
            Self { namespaces: parse_selector(object).unwrap_or_default(), ceiling: Ceiling::closed(&name) }
        })
    }
}

/// Returns the settings of a namespace. While its labels are unknown, every ceiling applies.
pub(crate) fn tenant_settings(namespace: Option<&ObjectMeta>, ceilings: &Objects<ScopedCeiling>) -> TenantSettings {
    let labels = namespace.map(|namespace| namespace.labels.clone().unwrap_or_default());
    let mode = labels.as_ref().and_then(|labels| labels.get(MODE_LABEL));

    let selecting = ceilings.values().filter(|it| labels.as_ref().is_none_or(|labels| it.namespaces.matches(labels)));
    TenantSettings {
        audit: mode.is_some_and(|mode| mode == AUDIT_MODE),
        ceilings: selecting.map(|scoped| scoped.ceiling.clone()).collect(),
    }
}

fn parse_selector(object: &PolicyCeiling) -> Result<Selector, String> {
    let selector = Selector::try_from(object.spec.namespace_selector.clone());
    selector.map_err(|error| format!("spec.namespaceSelector: {error}; see `kubectl explain`"))
}

fn parse_limits(object: &PolicyCeiling) -> Result<Ceiling, String> {
    let mut fields = object.spec.limits.clone();
    if let Some((key, _)) =
        fields.iter().find(|(key, value)| !matches!(key.as_str(), "allow" | "deny") || value.is_null())
    {
        return Err(format!("spec.{key} is unknown or has no value; write allow and deny as lists"));
    }
    fields.insert("name".to_owned(), object.name_any().into());

    let mut report = Report::default();
    let mut reader = Reader { file: "", subject: String::new(), report: &mut report };
    let ceiling = Ceiling::read(&mut reader, &Node::from_value(fields.into(), Position::default()), "namespace");

    let errors: Vec<_> = report.problems.iter().map(|error| format!("{}; {}", error.message, error.remedy)).collect();
    ceiling.ok_or_else(|| errors.join(". "))
}
