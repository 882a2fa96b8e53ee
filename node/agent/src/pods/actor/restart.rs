//! Decides when a change to the desired state requires restarting the guest.

use nova_proto::control::State;

use super::PodInstance;
use crate::generation::changed_immutable_field;
use crate::placement::Placement;
use crate::pods::endpoint::endpoint;
use crate::pods::{DesiredState, Node};

impl PodInstance {
    /// Returns whether `next` changes the address or supervisor, in which case all node resources must be released
    /// first.
    pub(super) fn relocates(&self, next: &Placement) -> bool {
        let current = &self.placement;
        current.endpoint.ip != next.endpoint.ip || current.dedicated_workload() != next.dedicated_workload()
    }

    /// Returns whether the guest must restart. Within one generation, supervisors reject transitions out of `DRAINING`
    /// and from `READY` to `PENDING`.
    pub(super) fn is_stale(&self, desired: &DesiredState, node: &Node) -> bool {
        let is_regression =
            self.published_state == State::Ready && desired.placement.endpoint.state == nova_model::State::Pending;
        is_regression
            || self.published_state == State::Draining
            || self.restarts != desired.restarts
            || self.placement.needs_restart(&desired.placement)
            || desired.placement.endpoint.generation > self.generation
            || self.changes_immutable_field(&desired.placement, node)
    }

    /// Returns whether `next` changes a field that is immutable within a generation, such as the identity.
    fn changes_immutable_field(&self, next: &Placement, node: &Node) -> bool {
        let to_endpoint = |placement: &Placement| {
            let (backend, socket) = (node.backend(placement), node.delivery.resolve(placement));
            endpoint(placement, self.generation, &self.token, self.published_state, &backend, socket.as_ref())
        };
        self.placement != *next && changed_immutable_field(&to_endpoint(&self.placement), &to_endpoint(next)).is_some()
    }
}
