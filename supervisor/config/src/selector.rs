//! Templates for the selectors that identify a workload to the SPIRE agent, filled in per endpoint.
//!
//! No SPIRE workload attestor produces selectors of type `nova`, so only an authorized delegate such as the supervisor
//! can obtain SVIDs registered with them.

use nova_daemon::config::value::{InvalidValueError, ParseResult, text};
use nova_proto::ids::{PodUid, TenantId, WorkloadId};
use toml::de::DeValue;

const PLACEHOLDERS: [&str; 3] = ["{pod_uid}", "{workload}", "{tenant}"];

/// A selector type and a value with placeholders, such as `nova:pod_uid:{pod_uid}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelectorTemplate {
    kind: String,
    value: String,
}

impl Default for SelectorTemplate {
    fn default() -> Self {
        Self { kind: "nova".to_owned(), value: "pod_uid:{pod_uid}".to_owned() }
    }
}

impl SelectorTemplate {
    /// Parses a template from the configuration.
    pub(crate) fn parse(value: &DeValue<'_>) -> ParseResult<Self> {
        let remedy = "use a type and a value with a placeholder, such as \"nova:pod_uid:{pod_uid}\" or \
             \"k8s:pod-uid:{pod_uid}\"";
        let text = text(value)?;
        let (kind, value) = text.split_once(':').unwrap_or_default();
        if kind.is_empty() || value.is_empty() {
            return Err(InvalidValueError::new(format!("{text:?} is not a selector"), remedy));
        }

        let rest = PLACEHOLDERS.iter().fold(value.to_owned(), |rest, placeholder| rest.replace(placeholder, ""));
        if rest.contains(['{', '}']) {
            let message = format!("{text:?} has an unknown placeholder; expected one of {}", PLACEHOLDERS.join(", "));
            return Err(InvalidValueError::new(message, remedy));
        }

        Ok(Self { kind: kind.to_owned(), value: value.to_owned() })
    }

    /// Returns the selector's type, such as `nova` or `k8s`.
    pub fn kind(&self) -> &str {
        &self.kind
    }

    /// Returns the selector's value for one pod.
    pub fn value(&self, tenant: &TenantId, workload: &WorkloadId, pod_uid: &PodUid) -> String {
        self.value
            .replace("{pod_uid}", pod_uid.as_str())
            .replace("{workload}", workload.as_str())
            .replace("{tenant}", tenant.as_str())
    }
}
