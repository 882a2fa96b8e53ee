//! The selectors that identify a workload to the SPIRE agent.

use nova_supervisor_config::SelectorTemplate;
use spire_api::pb::spire::api::types::Selector;

use crate::IdentityRequest;

/// Fills in a template for the pod of `request`.
pub(super) fn render_selector(template: &SelectorTemplate, request: &IdentityRequest) -> Selector {
    let value = template.value(&request.tenant, &request.workload, &request.pod_uid);
    Selector { r#type: template.kind().to_owned(), value }
}

/// Formats selectors in the syntax of `spire-server entry create -selector`.
pub(super) fn format_selectors(selectors: &[Selector]) -> String {
    let format_one = |selector: &Selector| format!("{}:{}", selector.r#type, selector.value);
    selectors.iter().map(format_one).collect::<Vec<_>>().join(" ")
}
