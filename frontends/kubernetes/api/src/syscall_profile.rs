//! The syscalls and programs that the containers of one image may use.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::CustomResource;
use nova_proto::ids::ImageDigest;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The profile of one image under one ServiceAccount.
#[derive(Debug, Clone, Default, PartialEq, CustomResource, JsonSchema, Serialize, Deserialize)]
#[kube(group = "nova.io", version = "v1alpha1", kind = "SyscallProfile", namespaced, status = "SyscallProfileStatus")]
#[kube(derive = "PartialEq", category = "nova", doc = "Confines the containers of one image and ServiceAccount.")]
#[kube(printcolumn = r#"{"name": "Account", "type": "string", "jsonPath": ".spec.serviceAccount"}"#)]
#[kube(printcolumn = r#"{"name": "State", "type": "string", "jsonPath": ".status.state"}"#)]
#[kube(printcolumn = r#"{"name": "Message", "type": "string", "jsonPath": ".status.message"}"#)]
#[kube(printcolumn = r#"{"name": "Image", "type": "string", "jsonPath": ".spec.image", "priority": 1}"#)]
#[kube(printcolumn = r#"{"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"}"#)]
#[serde(rename_all = "camelCase")]
pub struct SyscallProfileSpec {
    /// The ServiceAccount of the pods.
    #[schemars(length(min = 1, max = 253), extend("x-kubernetes-validations" = immutable()))]
    pub service_account: String,
    /// The digest that follows `@` in a container's `image`.
    #[schemars(length(max = 71), pattern("^sha256:[0-9a-f]{64}$"), extend("x-kubernetes-validations" = immutable()))]
    pub image: String,
    /// The allowed syscalls: `linux.seccomp` of the OCI runtime specification, restricted to allow rules.
    #[schemars(schema_with = "seccomp_schema")]
    pub seccomp: Map<String, Value>,
    /// The allowed programs.
    #[schemars(schema_with = "nova_schema")]
    pub nova: Map<String, Value>,
}

/// The effect of a SyscallProfile.
#[derive(Debug, Clone, Default, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SyscallProfileStatus {
    /// `Active`, `Held` or `Invalid`. A held or invalid profile stays in force in its last approved form.
    pub state: String,
    /// The error, the reason for the hold, or a warning.
    pub message: String,
    /// The generation that this status describes.
    pub observed_generation: i64,
    /// `Ready` is true if the state is `Active`. `Covered` is false if the ServiceAccount has unconfined containers.
    pub conditions: Vec<Condition>,
    /// The change that waits for approval, as input for `nova-policy approve --held`.
    #[schemars(schema_with = "crate::any_objects")]
    pub held: Vec<Value>,
    /// The form in force, as nodes receive it.
    pub signed: Option<String>,
    /// ID of the key that signed it.
    pub key_id: String,
}

/// How one container of a pod starts.
#[derive(Debug, Clone, Default, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(default)]
pub struct Confinement {
    /// The container's image as the controller saw it.
    pub image: String,
    /// Whether the container has a profile, or has had one. It then never starts unconfined.
    pub confined: bool,
    /// Whether its syscalls are recorded, because it has no profile.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub recorded: bool,
    /// The reason why it must not start, with a remedy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
    /// The reason why it runs unconfined although its ServiceAccount has profiles, with a remedy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// Returns the digest that an image reference is pinned to. The runtime verifies the image's content against it.
pub fn pinned_digest(image: &str) -> Option<ImageDigest> {
    ImageDigest::new(image.rsplit_once('@')?.1).ok()
}

fn immutable() -> Value {
    serde_json::json!([{"rule": "self == oldSelf", "message": "is immutable; create another SyscallProfile"}])
}

fn seccomp_schema(_: &mut SchemaGenerator) -> Schema {
    section_schema("seccomp")
}

fn nova_schema(_: &mut SchemaGenerator) -> Schema {
    section_schema("nova")
}

fn section_schema(name: &str) -> Schema {
    let definitions = &nova_profile::schema().unwrap_or_default()["$defs"];
    structural(&definitions[name], definitions).try_into().unwrap_or_default()
}

/// Converts a part of the JSON Schema of profile files to a structural schema.
fn structural(schema: &Value, definitions: &Value) -> Value {
    if let Some(name) = schema["$ref"].as_str() {
        return structural(&definitions[name.trim_start_matches("#/$defs/")], definitions);
    }

    let Some(fields) = schema.as_object() else { return schema.clone() };

    let mut converted = Map::new();
    for (key, value) in fields {
        let (key, value) = match key.as_str() {
            // If the API server pruned a misspelled `args`, the rule would allow more. The controller reports it
            // instead.
            "additionalProperties" => ("x-kubernetes-preserve-unknown-fields".to_owned(), true.into()),
            "maximum" if value.as_i64().is_none() => ("format".to_owned(), "int64".into()),
            _ => (key.clone(), structural(value, definitions)),
        };
        converted.insert(key, value);
    }

    if fields.contains_key("enum") {
        converted.insert("type".to_owned(), "string".into());
    }
    converted.into()
}
