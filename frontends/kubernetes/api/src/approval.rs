//! Signed approvals of held changes.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Approves held changes in this namespace. Written by `nova-policy approve --kubernetes`. The signatures carry the
/// authority, not the permission to create this object.
#[derive(Debug, Clone, Default, PartialEq, CustomResource, JsonSchema, Serialize, Deserialize)]
#[kube(group = "nova.io", version = "v1alpha1", kind = "Approval", namespaced, status = "ApprovalStatus")]
#[kube(derive = "PartialEq", category = "nova", doc = "Signed approvals of held changes.")]
#[kube(printcolumn = r#"{"name": "Object", "type": "string", "jsonPath": ".spec.approvals[0].object"}"#)]
#[kube(printcolumn = r#"{"name": "State", "type": "string", "jsonPath": ".status.state"}"#)]
#[kube(printcolumn = r#"{"name": "Message", "type": "string", "jsonPath": ".status.message"}"#)]
#[kube(printcolumn = r#"{"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"}"#)]
pub struct ApprovalSpec {
    /// One signature for each change.
    #[schemars(length(min = 1, max = 1000))]
    pub approvals: Vec<SignedChange>,
}

/// An approver's signature over one change. It works only once.
#[derive(Debug, Clone, Default, PartialEq, JsonSchema, Serialize, Deserialize)]
pub struct SignedChange {
    /// The object that changes, such as `rule/NAMESPACE/ID`.
    #[schemars(length(max = 512))]
    pub object: String,
    /// Hex SHA-256 digest of the change.
    #[schemars(length(max = 64))]
    pub sha256: String,
    /// Detached JWS over that digest.
    #[schemars(length(max = 1024))]
    pub jws: String,
}

/// The effect of an Approval.
#[derive(Debug, Clone, Default, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ApprovalStatus {
    /// `Accepted`, `Refused`, or `Unused` if no such change is held.
    pub state: String,
    /// The approver's key, or the reason for a refusal.
    pub message: String,
    /// The generation that this status describes.
    pub observed_generation: i64,
    /// `Ready` is true if the state is `Accepted`.
    pub conditions: Vec<Condition>,
}
