//! The cluster's ingress controllers, whose forwarding headers every port trusts.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, ensure};
use serde::Deserialize;

/// The chart's `ingressControllers`.
#[derive(Debug, Clone, Default)]
pub(crate) struct IngressControllers(Vec<IngressController>);

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct IngressController {
    namespace: String,
    labels: BTreeMap<String, String>,
    /// Once parsed, this also has the default headers.
    #[serde(default, rename = "extraHeaders")]
    headers: Vec<String>,
}

impl IngressControllers {
    /// Parses a JSON list of `{namespace, labels, extraHeaders}`.
    pub(crate) fn parse(json: &str) -> anyhow::Result<Self> {
        let mut controllers: Vec<IngressController> = serde_json::from_str(json)?;
        for IngressController { namespace, labels, headers } in &mut controllers {
            ensure!(!labels.is_empty(), "{namespace}: add the labels of the ingress controller's pods");

            let all = nova_model::ingress_controller_headers(headers).with_context(|| namespace.clone())?;
            *headers = all.into_iter().collect();
        }

        Ok(Self(controllers))
    }

    /// Returns the headers that a pod may set, in order. There are none unless it is an ingress controller.
    pub(crate) fn trusted_headers(&self, namespace: &str, labels: &BTreeMap<String, String>) -> Vec<String> {
        let selecting = self.0.iter().filter(|controller| controller.selects(namespace, labels));
        let headers: BTreeSet<_> = selecting.flat_map(|controller| &controller.headers).collect();
        headers.into_iter().cloned().collect()
    }
}

impl IngressController {
    fn selects(&self, namespace: &str, labels: &BTreeMap<String, String>) -> bool {
        self.namespace == namespace && self.labels.iter().all(|(name, value)| labels.get(name) == Some(value))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn selects_by_namespace_and_labels() {
        let edge = json!([{"namespace": "edge", "labels": {"app": "traefik"}, "extraHeaders": ["X-Real-IP"]}]);
        let controllers = IngressControllers::parse(&edge.to_string()).unwrap();
        let headers =
            |namespace, app: &str| controllers.trusted_headers(namespace, &[("app".into(), app.into())].into());

        assert_eq!(headers("edge", "traefik"), ["x-forwarded-for", "x-forwarded-proto", "x-real-ip"]);
        assert!(headers("edge", "other").is_empty());
        assert!(headers("shop", "traefik").is_empty());
    }

    #[test]
    fn rejects_unsafe_entries() {
        for (labels, header, expected) in [
            (json!({}), "x-real-ip", "add the labels"),
            (json!({"app": "a"}), "X-Forwarded-Client-Cert", "only the supervisor"),
            (json!({"app": "a"}), "x_forwarded_client_cert", "not a valid header name"),
            (json!({"app": "a"}), "x-nova-call", "reserved"),
        ] {
            let list = json!([{"namespace": "edge", "labels": labels, "extraHeaders": [header]}]);
            let error = IngressControllers::parse(&list.to_string()).unwrap_err();
            assert!(format!("{error:#}").contains(expected), "{error:#}");
        }
    }
}
