//! Orders that were refused because another pod owns what they ask for. Each waits behind that pod.

use std::collections::{BTreeMap, HashMap};

use nova_proto::ids::PodUid;

use crate::control::order::Key;
use crate::endpoint::EndpointSpec;

#[derive(Default)]
pub(super) struct Waiting {
    orders: HashMap<PodUid, Refused>,
    /// Who waits behind whom, in the order they came.
    behind: BTreeMap<Place, PodUid>,
    places: u64,
}

/// The owner, and a number that grows.
type Place = (PodUid, u64);

struct Refused {
    order: EndpointSpec,
    place: Place,
}

impl Waiting {
    /// The order waits until `owner` owns less.
    pub(super) fn put(&mut self, order: EndpointSpec, owner: PodUid) {
        let pod = order.pod_uid.clone();
        self.forget(&pod);
        self.places += 1;
        let place = (owner, self.places);
        self.behind.insert(place.clone(), pod.clone());
        self.orders.insert(pod, Refused { order, place });
    }

    pub(super) fn forget(&mut self, pod: &PodUid) -> Option<EndpointSpec> {
        let refused = self.orders.remove(pod)?;
        self.behind.remove(&refused.place);
        Some(refused.order)
    }

    /// Forgets the order of a pod unless it is newer than `key`.
    pub(super) fn forget_up_to(&mut self, key: &Key) {
        if self.orders.get(&key.pod).is_some_and(|refused| refused.order.generation <= key.generation) {
            self.forget(&key.pod);
        }
    }

    pub(super) fn clear(&mut self) {
        self.orders.clear();
        self.behind.clear();
    }

    /// Takes all that wait behind `owner`.
    pub(super) fn take_behind(&mut self, owner: &PodUid) -> Vec<EndpointSpec> {
        let places = (owner.clone(), 0)..=(owner.clone(), u64::MAX);
        let pods: Vec<_> = self.behind.range(places).map(|(_, pod)| pod.clone()).collect();
        pods.iter().filter_map(|pod| self.forget(pod)).collect()
    }
}
