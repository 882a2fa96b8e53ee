//! What makes a boot end, so that another one takes its place.

use nova_proto::control::State;

use super::Life;
use crate::generation::fixed_field_changed;
use crate::placement::Placement;
use crate::pods::endpoint::endpoint;
use crate::pods::{Node, Wanted};

impl Life {
    /// Whether `next` has another address or another supervisor, so that this one must let go of all before.
    pub(super) fn moves(&self, next: &Placement) -> bool {
        let now = &self.placement;
        now.endpoint.ip != next.endpoint.ip || now.own_supervisor() != next.own_supervisor()
    }

    /// Whether the guest must start anew. Supervisors take no boot back from DRAINING, nor from READY to PENDING.
    pub(super) fn is_stale(&self, wanted: &Wanted, node: &Node) -> bool {
        let goes_back = self.told == State::Ready && wanted.placement.endpoint.state == nova_model::State::Pending;
        goes_back
            || self.told == State::Draining
            || self.restarts != wanted.restarts
            || self.placement.needs_restart(&wanted.placement)
            || wanted.placement.endpoint.generation > self.generation
            || self.would_be_refused(&wanted.placement, node)
    }

    /// Whether supervisors take `next` only as a newer generation, for example because its identity is another one.
    fn would_be_refused(&self, next: &Placement, node: &Node) -> bool {
        let told = |placement: &Placement| {
            let (backend, socket) = (node.backend(placement), node.delivery.decide(placement));
            endpoint(placement, self.generation, &self.token, self.told, &backend, socket.as_ref())
        };
        self.placement != *next && fixed_field_changed(&told(&self.placement), &told(next)).is_some()
    }
}
