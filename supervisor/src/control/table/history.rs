//! Tombstones for removed pods, so that a delayed message cannot resurrect an old generation.

use std::collections::{HashMap, VecDeque};

use nova_proto::ids::PodUid;
use nova_proto::phase::PhaseReason;

use super::rules::older_generation;
use crate::control::update::{EndpointError, EndpointKey};
use crate::endpoint::EndpointSpec;

/// Pod UIDs are never reused, so a tombstone only has to outlive messages in flight.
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
    /// Records a removed generation. If `guest_lost` is set, that generation can never serve again.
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

    /// Rejects a spec whose generation is older than the pod's tombstone, or whose guest was lost.
    pub(super) fn check(&self, spec: &EndpointSpec) -> Result<(), EndpointError> {
        let Some(tombstone) = self.tombstones.get(&spec.pod_uid) else { return Ok(()) };
        if spec.generation < tombstone.generation {
            return Err(older_generation(spec, tombstone.generation));
        }

        if spec.generation == tombstone.generation && tombstone.guest_lost {
            let message = format!("the guest of generation {} was lost; send a newer generation", tombstone.generation);
            return Err(EndpointError::new(spec, PhaseReason::PresenceLost, message));
        }

        Ok(())
    }
}
