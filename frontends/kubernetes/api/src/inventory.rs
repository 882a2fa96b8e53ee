//! The pods of one node, as all other nodes need to know them.

use std::collections::BTreeMap;
use std::ops::Not;

use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The pods of the node with the same name. Agents read this instead of Pods, whose specs can contain secrets.
#[derive(Debug, Clone, Default, PartialEq, CustomResource, JsonSchema, Serialize, Deserialize)]
#[kube(group = "nova.io", version = "v1alpha1", kind = "PodInventory", derive = "PartialEq")]
#[kube(doc = "The pods of the node with the same name. Written by nova's controller; do not edit.")]
pub struct PodInventorySpec {
    /// The nova pods from the time that they are scheduled, and the ordinary pods that have an address.
    #[serde(default)]
    pub pods: Vec<ListedPod>,
}

/// A pod that has not finished.
#[derive(Debug, Clone, Default, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListedPod {
    /// The pod's UID.
    pub uid: String,
    /// The pod's namespace.
    pub namespace: String,
    /// The workload of a nova pod. Empty for an ordinary pod.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub workload: String,
    /// The pod's addresses.
    pub ips: Vec<String>,
    /// Whether the addresses are the node's, and so do not identify the pod.
    #[serde(skip_serializing_if = "Not::not")]
    pub host_network: bool,
    /// The labels of an ordinary pod that rules can select.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// `HOSTNAME.SUBDOMAIN`, if a nova pod sets both.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub dns_name: String,
    /// The forwarding headers that the pod may set, if it is one of the chart's `ingressControllers`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub trusted_headers: Vec<String>,
}

impl ListedPod {
    /// Returns whether the pod is in nova.
    pub fn is_nova(&self) -> bool {
        !self.workload.is_empty()
    }
}
