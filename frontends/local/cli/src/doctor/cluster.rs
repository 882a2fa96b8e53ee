//! `nova doctor --cluster`.

use serde_json::Value;

use super::{Check, Scope, Status, problem};
use crate::kubectl::{Kubectl, text};

/// A namespace label that is meant to be temporary.
struct TemporaryLabel {
    id: &'static str,
    title: &'static str,
    key: &'static str,
    value: &'static str,
    effect: &'static str,
    remedy: &'static str,
}

const LABELS: [TemporaryLabel; 2] = [
    TemporaryLabel {
        id: "namespace.audit_mode",
        title: "audit mode",
        key: "nova.io/mode",
        value: "audit",
        effect: "calls without a rule are allowed",
        remedy: "apply the Policy from `nova suggest -n NAME`, then run `kubectl label namespace NAME nova.io/mode-`",
    },
    TemporaryLabel {
        id: "namespace.recording",
        title: "recording",
        key: "nova.io/record-syscalls",
        value: "true",
        effect: "syscalls are being recorded",
        remedy: "apply the output of `nova profile propose`, then remove the label nova.io/record-syscalls",
    },
];

/// Warns about the namespaces whose policy is not enforced, or that are being recorded.
pub(super) fn check(kubectl: &Kubectl) -> anyhow::Result<Vec<Check>> {
    // The users of a namespace may get it, but not list namespaces.
    let namespaces = match &kubectl.namespace {
        Some(name) => vec![serde_json::from_str(&kubectl.run(&["get", "namespace", "--output=json", "--", name])?)?],
        None => kubectl.list(&["namespaces"])?,
    };

    Ok(LABELS.iter().map(|label| label.check(&namespaces)).collect())
}

impl TemporaryLabel {
    fn check(&self, namespaces: &[Value]) -> Check {
        let labelled = namespaces.iter().filter(|namespace| namespace["metadata"]["labels"][self.key] == self.value);
        let names: Vec<_> = labelled.map(|namespace| text(namespace, "/metadata/name")).collect();
        let outcome = if names.is_empty() {
            Ok("off".to_owned())
        } else {
            problem(format!("{} in: {}", self.effect, names.join(", ")), self.remedy)
        };

        let status = if outcome.is_ok() { Status::Ok } else { Status::Warn };
        Check { id: self.id.to_owned(), status, ..Check::new(self.title, Scope::Node, outcome) }
    }
}
