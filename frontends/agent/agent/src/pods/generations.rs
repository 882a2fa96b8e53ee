//! The highest generation of each pod.

use std::collections::{BTreeMap, VecDeque};

/// A removed pod can be placed again with the same UID, and a supervisor would then reject an older generation. It
/// remembers this many removed pods, so the agent does too.
const MAX_REMOVED: usize = 10_000;

/// The highest generation of each pod on the node, and of those that were removed most recently.
#[derive(Debug, Default)]
pub(crate) struct Generations {
    current: BTreeMap<String, u64>,
    /// Oldest first. No pod is both here and in `current`.
    removed: VecDeque<RemovedPod>,
}

#[derive(Debug)]
struct RemovedPod {
    pod_uid: String,
    generation: u64,
}

impl Generations {
    /// Returns the pod's highest generation, or `None` if it has never started or has been forgotten.
    pub(super) fn get(&self, pod_uid: &str) -> Option<u64> {
        if let Some(generation) = self.current.get(pod_uid) {
            return Some(*generation);
        }

        self.removed.iter().find(|pod| pod.pod_uid == pod_uid).map(|pod| pod.generation)
    }

    /// Records the highest generation of a pod that is on the node.
    pub(super) fn set(&mut self, pod_uid: &str, generation: u64) {
        if self.current.insert(pod_uid.to_owned(), generation).is_none() {
            self.removed.retain(|pod| pod.pod_uid != pod_uid);
        }
    }

    /// Records that the pod has left the node.
    pub(super) fn on_pod_removed(&mut self, pod_uid: &str) {
        let Some((pod_uid, generation)) = self.current.remove_entry(pod_uid) else { return };

        if self.removed.len() == MAX_REMOVED {
            self.removed.pop_front();
        }
        self.removed.push_back(RemovedPod { pod_uid, generation });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn churn(generations: &mut Generations, pods: std::ops::Range<usize>) {
        for number in pods {
            let pod_uid = format!("job-{number}");
            generations.set(&pod_uid, 1);
            generations.on_pod_removed(&pod_uid);
        }
    }

    #[test]
    fn forgets_only_oldest_removed_pods() {
        let mut generations = Generations::default();
        generations.set("running", 2);
        generations.set("removed", 3);
        generations.on_pod_removed("removed");

        generations.set("returned", 4);
        generations.on_pod_removed("returned");
        generations.set("returned", 5);

        churn(&mut generations, 1..MAX_REMOVED);
        assert_eq!(generations.get("removed"), Some(3));

        churn(&mut generations, MAX_REMOVED..MAX_REMOVED + 2);
        assert_eq!(generations.get("removed"), None);
        assert_eq!(generations.get("running"), Some(2));
        assert_eq!(generations.get("returned"), Some(5));
    }
}
