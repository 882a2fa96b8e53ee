//! Templates for the selectors that identify a workload to the SPIRE agent, filled in per endpoint.
//!
//! No SPIRE workload attestor produces selectors of type `nova`, so only an authorized delegate such as the supervisor
//! can obtain SVIDs registered with them.

use nova_daemon::config::value::{InvalidValueError, ParseResult, text};
use spire_api::pb::spire::api::types::Selector;
use toml::de::DeValue;

use crate::identity::IdentityRequest;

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
    pub(super) fn parse(value: &DeValue<'_>) -> ParseResult<Self> {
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

    pub(super) fn render(&self, request: &IdentityRequest) -> Selector {
        let value = self.value.replace("{pod_uid}", request.pod_uid.as_str());
        let value = value.replace("{workload}", request.workload.as_str()).replace("{tenant}", request.tenant.as_str());
        Selector { r#type: self.kind.clone(), value }
    }
}

/// Formats selectors in the syntax of `spire-server entry create -selector`.
pub(super) fn format_selectors(selectors: &[Selector]) -> String {
    let format_one = |selector: &Selector| format!("{}:{}", selector.r#type, selector.value);
    selectors.iter().map(format_one).collect::<Vec<_>>().join(" ")
}
