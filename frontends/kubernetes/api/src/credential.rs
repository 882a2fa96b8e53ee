//! A secret that supervisors inject into the requests of the workloads that an administrator has bound it to.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::policy::schema::{object, text, texts};

/// A secret, token or client certificate that nova adds to outbound calls, so that pods never hold it.
#[derive(Debug, Clone, PartialEq, CustomResource, JsonSchema, Serialize, Deserialize)]
#[kube(group = "nova.io", version = "v1alpha1", kind = "Credential", status = "CredentialStatus", category = "nova")]
#[kube(derive = "PartialEq")]
#[kube(printcolumn = r#"{"name": "Namespace", "type": "string", "jsonPath": ".spec.workloads.namespace"}"#)]
#[kube(printcolumn = r#"{"name": "Form", "type": "string", "jsonPath": ".spec.form"}"#)]
#[kube(printcolumn = r#"{"name": "State", "type": "string", "jsonPath": ".status.conditions[0].reason"}"#)]
#[kube(printcolumn = r#"{"name": "Message", "type": "string", "jsonPath": ".status.conditions[0].message"}"#)]
#[kube(printcolumn = r#"{"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"}"#)]
pub struct CredentialSpec {
    /// The form and the hosts.
    #[serde(flatten)]
    pub declaration: Declaration,
    /// The entry of the chart's `externalCAs` that issues the hosts' certificates. Defaults to the public roots.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// The SPIFFE ID that the hosts must present instead of their DNS names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spiffe_id: Option<String>,
    /// The only workloads that may use the credential. Each also needs a Policy rule that names it.
    pub workloads: BoundWorkloads,
    /// The location of the value. The `svid` form and tokens have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "CredentialSource")]
    pub source: Option<CredentialSource>,
}

/// The keys that a Credential shares with a declaration in a rules file. The rule parser validates them.
#[derive(Debug, Clone, PartialEq, JsonSchema, Serialize, Deserialize)]
pub struct Declaration {
    /// How the value is added to a request, or presented as a client certificate.
    #[schemars(extend("enum" = ["header", "bearer", "basic", "query", "sigv4", "placeholder", "svid", "certificate"]))]
    pub form: String,
    /// Exact names of the only hosts that may receive the value.
    #[schemars(length(min = 1, max = 64))]
    pub hosts: Vec<String>,
    /// Header name of the `header` form, or one or more of the `placeholder` form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "one_or_many")]
    pub header: Option<serde_json::Value>,
    /// Query parameter of the `query` form, or one or more of the `placeholder` form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "one_or_many")]
    pub parameter: Option<serde_json::Value>,
    /// Body types in which a placeholder is replaced: `json`, `form` or `text`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body: Option<Vec<String>>,
    /// AWS region of the `sigv4` form.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// AWS service of the `sigv4` form.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// A short-lived token from the workload's JWT-SVID, for `bearer`, `header` and `sigv4`. Requires SPIRE.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "token")]
    pub token: Option<serde_json::Value>,
    /// The party responsible for the credential. Defaults to `admin`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

/// ServiceAccounts of one namespace.
#[derive(Debug, Clone, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BoundWorkloads {
    /// The namespace.
    pub namespace: String,
    /// Names of the ServiceAccounts.
    #[schemars(length(min = 1))]
    pub service_accounts: Vec<String>,
}

/// The location of a value. Exactly one field must be set.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum CredentialSource {
    /// A Secret of type `nova.io/credential` in nova's own namespace.
    Secret {
        /// Name of the Secret.
        name: String,
        /// Key within the Secret. Defaults to `value`.
        key: Option<String>,
    },
    /// A secret in Vault's KV version 2 engine.
    Vault {
        /// API path, such as `secret/data/shop/stripe`.
        #[schemars(pattern(r"^[\w./@-]+/data/[\w./@-]+$"))]
        path: String,
        /// Field within the secret. Defaults to `value`.
        key: Option<String>,
    },
}

/// The state of a Credential.
#[derive(Debug, Clone, Default, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CredentialStatus {
    /// The `Ready` condition.
    pub conditions: Vec<Condition>,
    /// Start of the current Vault outage, if any.
    pub unreachable_since: Option<Time>,
}

fn one_or_many(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({"x-kubernetes-preserve-unknown-fields": true})
}

/// Preserves unknown fields for the parser to report. Pruning a misspelled `scope` could yield a more powerful token.
fn token(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    let endpoint = json!({
        "url": text("HTTPS URL, without a query."),
        "grant": text("client_credentials, jwt_spiffe, jwt_bearer, token_exchange or web_identity."),
        "client_id": text("The client_id parameter."),
        "scope": text("The scope parameter."),
        "audience": text("The audience parameter."),
        "resource": text("The resource parameter."),
        "role_arn": text("The IAM role that the grant web_identity assumes."),
        "ca": text("Name of the external CA that issues the endpoint's certificate."),
        "addresses": texts("Private ranges that the endpoint may resolve to."),
        "via": text("Name of a parent proxy in the supervisor's configuration."),
    });

    schemars::json_schema!({
        "type": "object",
        "x-kubernetes-preserve-unknown-fields": true,
        "properties": {
            "audience": text("The aud claim of the JWT-SVID."),
            "endpoint": object("An endpoint that exchanges the JWT-SVID for an access token or AWS keys.", endpoint),
        },
    })
}
