//! `EndpointPolicy`: delivery to a socket for all pods of a service.

use nova_proto::uds;
use serde::Deserialize;

use crate::meta::Metadata;
use crate::refusal::{RejectReason, Rejection};

/// Its API group.
pub const GROUP: &str = "config.aether.io";
/// The version of the group.
pub const VERSION: &str = "v1";
/// Its kind.
pub const KIND: &str = "EndpointPolicy";
/// What the API server calls its objects in paths.
pub const PLURAL: &str = "endpointpolicies";
/// The fewest and the most characters of `udsSocket`. They belong to the API: other programs that know it would refuse more.
pub const SOCKET_LEN_BOUNDS: (usize, usize) = (3, 64);

/// A policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct EndpointPolicy {
    /// Its metadata.
    pub metadata: Metadata,
    spec: Option<Spec>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    target_ref: Target,
    uds_socket: String,
}

/// A service has the namespace of its policy, so there is no field for one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Target {
    group: String,
    kind: String,
    name: String,
}

/// What a valid policy says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Delivery<'a> {
    /// The service, in the namespace of the policy.
    pub service: &'a str,
    /// `<volume>/<file>` for each of its pods.
    pub socket: &'a str,
}

impl EndpointPolicy {
    /// What the policy says. Whether the service's pods have that volume is not known here.
    ///
    /// # Errors
    /// The first thing that is wrong.
    pub fn validate(&self) -> Result<Delivery<'_>, Rejection> {
        let bad_target = |message: &str| Rejection::new(RejectReason::BadTarget, message);
        let Some(Spec { target_ref, uds_socket }) = &self.spec else {
            return Err(bad_target("the policy has no spec; write spec.targetRef and spec.udsSocket"));
        };
        // Where Kubernetes takes a group, that of services is the empty one. People also write its name.
        if target_ref.kind != "Service" || !["", "core"].contains(&target_ref.group.as_str()) {
            return Err(bad_target("spec.targetRef is no service; write kind: Service, and no group"));
        }
        if target_ref.name.is_empty() {
            return Err(bad_target(
                "spec.targetRef names no service; write its name, which is one of the policy's namespace",
            ));
        }
        let (min, max) = SOCKET_LEN_BOUNDS;
        if !(min..=max).contains(&uds_socket.chars().count()) {
            let message = format!(
                "spec.udsSocket is {uds_socket:?}: write <volume>/<file>, such as uds/app.sock, with {min} to {max} characters"
            );
            return Err(Rejection::new(RejectReason::Socket(uds::UdsRejectReason::BadRequest), message));
        }
        uds::check_request(uds_socket)
            .map_err(|reason| Rejection::for_request("spec.udsSocket", uds_socket, reason, uds::DRIVER))?;
        Ok(Delivery { service: &target_ref.name, socket: uds_socket })
    }
}
