//! By which selectors SPIRE's agent knows a workload: a template for each, filled in per endpoint.
//!
//! No workload attestor of SPIRE makes selectors of the type `nova`, so nothing on the node can get an SVID that is registered with
//! them but a delegate such as this program.

use nova_daemon::config::value::{InvalidValueError, ParseResult, text};
use nova_proto::delegated_identity::Selector;
use toml::de::DeValue;

use crate::identity::IdentityRequest;

/// What may stand in a template.
const PLACEHOLDERS: [&str; 3] = ["{pod_uid}", "{workload}", "{tenant}"];

/// `nova:pod_uid:{pod_uid}`: a type, and a value with fields in braces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Template {
    kind: String,
    value: String,
}

impl Default for Template {
    fn default() -> Self {
        Self { kind: "nova".to_owned(), value: "pod_uid:{pod_uid}".to_owned() }
    }
}

impl Template {
    /// A value of the configuration.
    pub(super) fn parse(value: &DeValue<'_>) -> ParseResult<Self> {
        let remedy =
            "write a type and a value with a field, such as \"nova:pod_uid:{pod_uid}\" or \"k8s:pod-uid:{pod_uid}\"";
        let text = text(value)?;
        let (kind, value) = text.split_once(':').unwrap_or_default();
        if kind.is_empty() || value.is_empty() {
            return Err(InvalidValueError::new(format!("{text:?} is not a selector"), remedy));
        }
        let rest = PLACEHOLDERS.iter().fold(value.to_owned(), |rest, placeholder| rest.replace(placeholder, ""));
        if rest.contains(['{', '}']) {
            let message = format!("{text:?} has a field that is none of {}", PLACEHOLDERS.join(", "));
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

/// As `spire-server entry create -selector` takes them.
pub(super) fn format_selectors(selectors: &[Selector]) -> String {
    let format_one = |selector: &Selector| format!("{}:{}", selector.r#type, selector.value);
    selectors.iter().map(format_one).collect::<Vec<_>>().join(" ")
}
