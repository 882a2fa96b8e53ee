//! Specs rejected because of a resource conflict, each parked behind the pod that holds the resource.

use std::collections::{BTreeMap, HashMap};

use nova_proto::ids::PodUid;

use crate::control::update::EndpointKey;
use crate::endpoint::EndpointSpec;

#[derive(Default)]
pub(super) struct ParkedSpecs {
    specs: HashMap<PodUid, ParkedSpec>,
    /// Parked pods, ordered by owner and then by arrival.
    by_owner: BTreeMap<QueuePosition, PodUid>,
    sequence: u64,
}

/// The owning pod and a sequence number.
type QueuePosition = (PodUid, u64);

struct ParkedSpec {
    spec: EndpointSpec,
    position: QueuePosition,
}

impl ParkedSpecs {
    /// Parks `spec` until `owner` releases a resource.
    pub(super) fn insert(&mut self, spec: EndpointSpec, owner: PodUid) {
        let pod = spec.pod_uid.clone();
        self.remove(&pod);
        self.sequence += 1;
        let position = (owner, self.sequence);
        self.by_owner.insert(position.clone(), pod.clone());
        self.specs.insert(pod, ParkedSpec { spec, position });
    }

    pub(super) fn remove(&mut self, pod: &PodUid) -> Option<EndpointSpec> {
        let parked = self.specs.remove(pod)?;
        self.by_owner.remove(&parked.position);
        Some(parked.spec)
    }

    /// Removes the pod's parked spec unless it is newer than `key`.
    pub(super) fn remove_up_to(&mut self, key: &EndpointKey) {
        if self.specs.get(&key.pod).is_some_and(|parked| parked.spec.generation <= key.generation) {
            self.remove(&key.pod);
        }
    }

    pub(super) fn clear(&mut self) {
        self.specs.clear();
        self.by_owner.clear();
    }

    /// Removes and returns all specs parked behind `owner`.
    pub(super) fn take_behind(&mut self, owner: &PodUid) -> Vec<EndpointSpec> {
        let range = (owner.clone(), 0)..=(owner.clone(), u64::MAX);
        let pods: Vec<_> = self.by_owner.range(range).map(|(_, pod)| pod.clone()).collect();
        pods.iter().filter_map(|pod| self.remove(pod)).collect()
    }
}
