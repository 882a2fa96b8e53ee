//! `nova doctor --cluster`.

use super::{Check, Scope, Status, problem};
use crate::kubectl::{Kubectl, text};

/// Warns about the namespaces whose policy is not enforced.
pub(super) fn check(kubectl: &Kubectl) -> anyhow::Result<Vec<Check>> {
    // The users of a namespace may get it, but not list namespaces.
    let namespaces = match &kubectl.namespace {
        Some(name) => vec![serde_json::from_str(&kubectl.run(&["get", "namespace", "--output=json", "--", name])?)?],
        None => kubectl.list(&["namespaces"])?,
    };

    let audited = namespaces.iter().filter(|namespace| namespace["metadata"]["labels"]["nova.io/mode"] == "audit");
    let names: Vec<_> = audited.map(|namespace| text(namespace, "/metadata/name")).collect();
    let outcome = if names.is_empty() {
        Ok("off".to_owned())
    } else {
        problem(
            format!("calls without a rule are allowed in: {}", names.join(", ")),
            "apply the Policy from `nova suggest -n NAME`, then run `kubectl label namespace NAME nova.io/mode-`",
        )
    };

    let status = if outcome.is_ok() { Status::Ok } else { Status::Warn };
    Ok(vec![Check { id: "namespace.audit_mode".to_owned(), status, ..Check::new("audit mode", Scope::Node, outcome) }])
}
