//! The custom resources of nova on Kubernetes, and the names that its components agree on.
//!
//! ```text
//! Policy, Approval, Credential, SyscallProfile --.
//!                                                 >--> nova-controller --> NodeConfig --> nova-kube-agent
//! Pod, Service, Node ----------------------------'
//! ```
//!
//! A namespace is a tenant and a ServiceAccount is a workload. See `docs/reference/kubernetes/resources.md`.

pub mod approval;
pub mod ceiling;
pub mod credential;
pub mod guard;
pub mod inventory;
pub mod names;
pub mod node_config;
pub mod policy;
pub mod sealed;
pub mod syscall_profile;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::CustomResourceExt;

/// Returns the definitions of all custom resources. The chart's copies are generated from them.
pub fn definitions() -> Vec<CustomResourceDefinition> {
    vec![
        credential::Credential::crd(),
        node_config::NodeConfig::crd(),
        policy::Policy::crd(),
        policy::PolicyState::crd(),
        approval::Approval::crd(),
        syscall_profile::SyscallProfile::crd(),
        ceiling::PolicyCeiling::crd(),
        inventory::PodInventory::crd(),
    ]
}

/// Schema of an object that nova's own parsers validate, so the API server must not prune it.
fn any_object(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({"type": "object", "x-kubernetes-preserve-unknown-fields": true})
}

fn any_objects(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({"type": "array", "items": any_object(generator)})
}
