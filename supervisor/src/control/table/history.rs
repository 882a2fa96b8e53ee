//! Which generation each pod that is gone had, so that a late message cannot bring it back.

use std::collections::{HashMap, VecDeque};

use nova_proto::ids::PodUid;

use super::rules::{older_generation, reject};
use crate::control::order::{EndpointKey, Rejection};
use crate::control::why::PhaseReason;
use crate::endpoint::EndpointSpec;

/// Pods that are remembered; pod uids do not come back, so this only has to outlast messages in flight.
const MAX_TOMBSTONES: usize = 10_000;

#[derive(Default)]
pub(super) struct History {
    tombstones: HashMap<PodUid, Tombstone>,
    insertion_order: VecDeque<PodUid>,
}

struct Tombstone {
    generation: u64,
    guest_lost: bool,
}

impl History {
    /// `lost`: its guest was lost, so this generation must never serve again.
    pub(super) fn insert(&mut self, key: EndpointKey, guest_lost: bool) {
        let EndpointKey { pod, generation } = key;
        if self.tombstones.insert(pod.clone(), Tombstone { generation, guest_lost }).is_none() {
            self.insertion_order.push_back(pod);
        }
        if self.insertion_order.len() > MAX_TOMBSTONES
            && let Some(oldest) = self.insertion_order.pop_front()
        {
            self.tombstones.remove(&oldest);
        }
    }

    /// Refuses an order that may not follow on the generation that the pod had.
    pub(super) fn check(&self, spec: &EndpointSpec) -> Result<(), Rejection> {
        let Some(tombstone) = self.tombstones.get(&spec.pod_uid) else { return Ok(()) };
        if spec.generation < tombstone.generation {
            return Err(older_generation(spec, tombstone.generation));
        }
        if spec.generation == tombstone.generation && tombstone.guest_lost {
            let message = format!("the guest of generation {} was lost; send a newer generation", tombstone.generation);
            return Err(reject(spec, PhaseReason::PresenceLost, message));
        }
        Ok(())
    }

    pub(super) fn clear(&mut self) {
        self.tombstones.clear();
        self.insertion_order.clear();
    }
}
