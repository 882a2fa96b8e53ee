//! The platform team's limit on what Policies can grant.

use std::borrow::Cow;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::CustomResource;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::policy::schema::{object, text, typed};

/// The destinations that some namespaces may or may not be granted. `nova_model::Ceiling` validates them.
#[derive(Debug, Clone, Default, PartialEq, CustomResource, Serialize, Deserialize)]
#[kube(group = "nova.io", version = "v1alpha1", kind = "PolicyCeiling", derive = "PartialEq", category = "nova")]
#[kube(doc = "Limits the destinations that the nova pods of some namespaces can be granted.")]
#[kube(printcolumn = r#"{"name": "Namespaces", "type": "string", "jsonPath": ".spec.namespaceSelector"}"#)]
#[kube(printcolumn = r#"{"name": "Allow", "type": "string", "jsonPath": ".spec.allow"}"#)]
#[kube(printcolumn = r#"{"name": "Deny", "type": "string", "jsonPath": ".spec.deny"}"#)]
#[kube(printcolumn = r#"{"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"}"#)]
#[serde(rename_all = "camelCase")]
pub struct PolicyCeilingSpec {
    /// The namespaces. An empty selector matches all.
    #[serde(default)]
    pub namespace_selector: LabelSelector,
    /// `allow`, `deny` and any unknown fields, as written.
    #[serde(flatten)]
    pub limits: Map<String, Value>,
}

impl JsonSchema for PolicyCeilingSpec {
    fn schema_name() -> Cow<'static, str> {
        "PolicyCeilingSpec".into()
    }

    /// Unknown fields are preserved, as in a Policy, so that the controller's parser reports them.
    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "object",
            "x-kubernetes-preserve-unknown-fields": true,
            "required": ["namespaceSelector"],
            "properties": {
                "namespaceSelector": LabelSelector::json_schema(generator),
                "allow": destinations("The only destinations outside its own namespace that a pod can be granted."),
                "deny": destinations("Destinations that cannot be granted, even if allow covers them."),
            },
        })
    }
}

fn destinations(description: &str) -> Value {
    let mut ports = typed("array", "TCP and UDP ports. Default: all, and ICMP.");
    ports["items"] = json!({"type": "integer"});

    let properties = json!({
        "external": text("A DNS name, *. followed by a suffix, or * for any public host."),
        "cidr": text("Range of addresses, whether they are dialed or a name resolves to them."),
        "namespace": text("The pods and Services of a namespace, or * for all."),
        "host_service": text("Name of a host service, or * for all."),
        "ports": ports,
    });

    let mut list = typed("array", description);
    list["items"] = object("Set one of external, cidr, namespace and host_service.", properties);
    list
}
