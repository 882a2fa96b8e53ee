//! Everything that the controller publishes for one node.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use kube::CustomResource;
use nova_model::spec::PodSpec;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The pods and policy of the node with the same name. Written by nova's controller; do not edit.
#[derive(Debug, Clone, Default, PartialEq, CustomResource, JsonSchema, Serialize, Deserialize)]
#[kube(group = "nova.io", version = "v1alpha1", kind = "NodeConfig", status = "NodeConfigStatus", derive = "PartialEq")]
#[kube(printcolumn = r#"{"name": "Ready", "type": "boolean", "jsonPath": ".status.ready"}"#)]
#[kube(printcolumn = r#"{"name": "Message", "type": "string", "jsonPath": ".status.message"}"#)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeConfigSpec {
    /// The node's label `topology.kubernetes.io/zone`, for the `trafficDistribution` of Services.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The node's pods, by UID.
    pub pods: BTreeMap<String, NodePod>,
    /// The time at which each workload that has left the node did so, by `TENANT/NAME`, in Unix seconds. The node's
    /// audit records about it can still be trusted.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub former_workloads: BTreeMap<String, u64>,
    /// Pods that cannot run, by UID, with the reason and a remedy.
    pub rejected_pods: BTreeMap<String, String>,
    /// The signed bundle of the shared supervisors.
    #[schemars(with = "Option<String>")]
    pub bundle: Option<ByteString>,
    /// The signed bundles of dedicated supervisors, by `TENANT/NAME` of the workload.
    #[schemars(with = "BTreeMap<String, String>")]
    pub dedicated_bundles: BTreeMap<String, ByteString>,
    /// The record from which any replica of the controller can tell whether `bundle` is current.
    pub signing: SigningRecord,
    /// The same for each dedicated bundle.
    pub dedicated_signing: BTreeMap<String, SigningRecord>,
    /// The values of the credentials that the pods list, by name.
    pub credentials: BTreeMap<String, crate::sealed::SealedCredential>,
    /// The signed syscall profiles of the pods' containers, by `TENANT.WORKLOAD.<hex image digest>`.
    pub syscall_profiles: BTreeMap<String, String>,
}

/// The inputs and validity of a bundle.
#[derive(Debug, Clone, Default, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SigningRecord {
    /// Hex SHA-256 digest of the bundle and of everything that it was built from.
    pub digest: String,
    /// The bundle's serial number.
    pub serial: u64,
    /// Time of the next renewal, in Unix seconds.
    pub renew_at: u64,
    /// The namespaces whose rules the bundle omits, each with the reason.
    pub excluded: BTreeMap<String, String>,
}

/// A pod that is scheduled to the node and has not finished.
#[derive(Debug, Clone, Default, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodePod {
    /// The pod's name. Its namespace is the endpoint's tenant.
    pub name: String,
    /// The pod's `runtimeClassName`.
    pub runtime_class: String,
    /// The endpoint, without the address and backend, which only the node knows.
    #[schemars(schema_with = "crate::any_object")]
    pub endpoint: PodSpec,
    /// The endpoint's credentials that come from the workload's identity, and so have no value to wait for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub identity_credentials: Vec<String>,
    /// The ports on which connections also reach an app that listens only on 127.0.0.1.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<i32>")]
    pub loopback_ports: Vec<u16>,
    /// All containers by name, if the pod is subject to syscall profiles. Then no others may start.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub containers: BTreeMap<String, crate::syscall_profile::Confinement>,
}

/// The state of a node. Admission lets only that node's agent write it.
#[derive(Debug, Clone, Default, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeConfigStatus {
    /// Whether the node can start pods.
    pub ready: bool,
    /// Why it cannot, or else a problem that affects its running pods.
    pub message: String,
    /// Why the node cannot run pods of the class `nova`. Empty if it can.
    pub kata_problem: String,
    /// The public key that credentials are sealed to. It changes when the node reboots.
    #[schemars(with = "Option<String>")]
    pub sealing_key: Option<ByteString>,
}
