//! The `EndpointPolicy` resource, which configures socket delivery for all pods of a service.

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use nova_proto::uds;
use serde::Deserialize;

use super::parse_file;
use crate::rejection::{RejectReason, ValidationError};

/// API group of the resource.
pub const GROUP: &str = "config.aether.io";
/// API version of the resource.
pub const VERSION: &str = "v1";
/// Kind of the resource.
pub const KIND: &str = "EndpointPolicy";
/// Plural resource name, as used in API paths.
pub const PLURAL: &str = "endpointpolicies";
/// Minimum and maximum length of `udsSocket` in characters. These are part of the API, and other implementations
/// enforce them too.
pub const SOCKET_LEN_BOUNDS: (usize, usize) = (3, 64);

/// An `EndpointPolicy` object.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct EndpointPolicy {
    /// Name and namespace.
    pub metadata: ObjectMeta,
    spec: Option<Spec>,
    pub(crate) status: Status,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Status {
    pub(crate) conditions: Vec<Condition>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    target_ref: Target,
    uds_socket: String,
}

/// The target service. It is always in the policy's namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Target {
    group: String,
    kind: String,
    name: String,
}

/// The contents of a valid policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Delivery<'a> {
    /// Service name in the policy's namespace.
    pub service: &'a str,
    /// `<volume>/<file>` of the socket in each of its pods.
    pub socket: &'a str,
}

impl EndpointPolicy {
    /// Validates the policy and returns its contents. Does not check that the service's pods have the volume.
    pub fn validate(&self) -> Result<Delivery<'_>, ValidationError> {
        let bad_target = |message: &str| ValidationError::new(RejectReason::BadTarget, message);
        let Some(Spec { target_ref, uds_socket }) = &self.spec else {
            return Err(bad_target("the policy has no spec; set spec.targetRef and spec.udsSocket"));
        };

        // Services are in the core group, which is formally empty but often written as "core".
        if target_ref.kind != "Service" || !["", "core"].contains(&target_ref.group.as_str()) {
            return Err(bad_target("spec.targetRef is not a service; set kind: Service and omit the group"));
        }
        if target_ref.name.is_empty() {
            return Err(bad_target("spec.targetRef has no name; set it to a service in the policy's namespace"));
        }

        let (min, max) = SOCKET_LEN_BOUNDS;
        if !(min..=max).contains(&uds_socket.chars().count()) {
            let message = format!(
                "spec.udsSocket is {uds_socket:?}: expected <volume>/<file>, such as uds/app.sock, with \
                 {min} to {max} characters"
            );
            return Err(ValidationError::new(RejectReason::Socket(uds::UdsRejectReason::BadRequest), message));
        }

        parse_file(uds_socket)
            .map_err(|reason| ValidationError::for_request("spec.udsSocket", uds_socket, reason, uds::DRIVER))?;
        Ok(Delivery { service: &target_ref.name, socket: uds_socket })
    }
}

impl k8s_openapi::Resource for EndpointPolicy {
    type Scope = NamespaceResourceScope;

    const API_VERSION: &'static str = "config.aether.io/v1";
    const GROUP: &'static str = GROUP;
    const KIND: &'static str = KIND;
    const URL_PATH_SEGMENT: &'static str = PLURAL;
    const VERSION: &'static str = VERSION;
}

impl k8s_openapi::Metadata for EndpointPolicy {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}
