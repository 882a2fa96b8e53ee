//! The rules of a namespace, and the state of its change gate.

pub(crate) mod schema;

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Rules that allow calls from and to the nova pods of a namespace. `nova_policy` validates them.
#[derive(Debug, Clone, Default, PartialEq, CustomResource, Serialize, Deserialize)]
#[kube(group = "nova.io", version = "v1alpha1", kind = "Policy", namespaced, status = "PolicyStatus")]
#[kube(derive = "PartialEq", category = "nova", doc = "Allows calls from and to the nova pods of a namespace.")]
#[kube(printcolumn = r#"{"name": "State", "type": "string", "jsonPath": ".status.state"}"#)]
#[kube(printcolumn = r#"{"name": "In force", "type": "integer", "jsonPath": ".status.rulesInForce"}"#)]
#[kube(printcolumn = r#"{"name": "Message", "type": "string", "jsonPath": ".status.message"}"#)]
#[kube(printcolumn = r#"{"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"}"#)]
pub struct PolicySpec {
    /// The rules, as written.
    #[serde(default)]
    pub rules: Vec<Value>,
    /// Any other fields. They make the Policy invalid, because they may be misplaced conditions.
    #[serde(flatten)]
    pub unknown: Map<String, Value>,
}

/// The effect of a Policy.
#[derive(Debug, Clone, Default, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PolicyStatus {
    /// `Active`, `Held`, `Limited`, `Invalid` or `Degraded`. Held and invalid rules keep their last approved form.
    pub state: String,
    /// The first error, risk or warning.
    pub message: String,
    /// The generation that this status describes.
    pub observed_generation: i64,
    /// `Ready` is true if the state is `Active`.
    pub conditions: Vec<Condition>,
    /// The number of rules in force, without those that a ceiling forbids entirely.
    pub rules_in_force: i64,
    /// The reasons why the Policy is invalid, each with a remedy.
    pub errors: Vec<String>,
    /// Rules that are valid but may not do what was intended, each with a remedy.
    pub warnings: Vec<String>,
    /// The changes that wait for approval, with their risks.
    #[schemars(schema_with = "crate::any_objects")]
    pub held: Vec<Value>,
    /// The commands that approve the held changes.
    pub approve_with: Vec<String>,
}

/// The approved rules of the namespace with the same name. It is cluster-scoped, so that no Role in that namespace can
/// grant access to it.
#[derive(Debug, Clone, Default, PartialEq, CustomResource, JsonSchema, Serialize, Deserialize)]
#[kube(group = "nova.io", version = "v1alpha1", kind = "PolicyState", derive = "PartialEq")]
#[kube(doc = "The approved rules of the namespace with the same name. Written by nova's controller; do not edit.")]
pub struct PolicyStateSpec {
    /// The state of the change gate, as gzip-compressed JSON. Absent if it is too large.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub gate: Option<ByteString>,
    /// The last known backends of each Service, which keep rules unchanged while it is scaled to zero.
    #[serde(default)]
    pub services: BTreeMap<String, Vec<ServiceBackend>>,
}

/// The pods of a Service that have the same workload and target ports, and are all inside or all outside nova.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, JsonSchema, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceBackend {
    /// The workload, in the Service's namespace. For ordinary pods, the one that they would have in nova.
    pub workload: String,
    /// The target port of each TCP port of the Service.
    pub ports: BTreeMap<String, i32>,
    /// Whether the pods are outside nova.
    pub ordinary: bool,
}
