//! CIDs for guests behind the kernel's own vsock. There a guest is its CID, so each boot has one that no guest had for long: what still
//! calls a former guest reaches nobody. Machines that somebody else starts, such as Kata's, bring theirs.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::IdRange;

/// 0 to 2 are the hypervisor, the loopback and the host; the highest stands for any.
const GUEST_CIDS: IdRange = IdRange { first: 3, last: u32::MAX - 1 };

/// The CIDs.
#[derive(Debug, Default)]
pub struct CidAllocator(Mutex<Allocations>);

#[derive(Debug, Default)]
struct Allocations {
    by_pod: BTreeMap<String, u32>,
    last: Option<u32>,
}

impl CidAllocator {
    /// Gives the next boot of the pod a CID of its own. The first one is chosen at random, so that an agent which starts anew does not
    /// begin with those that the one before gave.
    ///
    /// # Errors
    /// When there is no randomness, or no CID left.
    pub fn allocate(&self, pod_uid: &str) -> Result<u32, String> {
        let mut state = self.lock();
        let last = match state.last {
            Some(last) => last,
            None => getrandom::u32().map_err(|error| format!("no random CID: {error}"))?,
        };
        let cid = GUEST_CIDS.next_free(Some(last), |cid| state.by_pod.values().any(|taken| *taken == cid));
        let cid = cid.ok_or("every CID is taken: drain some pods")?;
        state.by_pod.insert(pod_uid.to_owned(), cid);
        state.last = Some(cid);
        Ok(cid)
    }

    /// The CID of the pod's guest, if it has one.
    #[must_use]
    pub fn get(&self, pod_uid: &str) -> Option<u32> {
        self.lock().by_pod.get(pod_uid).copied()
    }

    /// Notes the CID that the pod's guest has already.
    pub(crate) fn reserve(&self, pod_uid: &str, cid: u32) {
        self.lock().by_pod.insert(pod_uid.to_owned(), cid);
    }

    /// The pod's guest is gone: its CID may be another one's when all others had their turn.
    pub(crate) fn release(&self, pod_uid: &str) {
        self.lock().by_pod.remove(pod_uid);
    }

    fn lock(&self) -> MutexGuard<'_, Allocations> {
        // Every change under the lock is complete before anything can panic.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocates_unique_cids() {
        let cids = CidAllocator::default();
        let mut allocated = Vec::new();
        for boot in 0..100 {
            allocated.push(cids.allocate("a").expect("there are many"));
            allocated.push(cids.allocate(&format!("b{boot}")).expect("there are many"));
            cids.release(&format!("b{boot}"));
        }
        assert_eq!(cids.get("a"), allocated.get(198).copied(), "that of its last boot");
        assert_eq!(cids.get("b1"), None);
        assert!(allocated.iter().all(|cid| GUEST_CIDS.contains(*cid)));
        allocated.sort_unstable();
        allocated.dedup();
        assert_eq!(allocated.len(), 200);
    }

    #[test]
    fn wraps_to_lowest_free_cid() {
        let cids = CidAllocator::default();
        cids.reserve("kept", GUEST_CIDS.first);
        cids.lock().last = Some(GUEST_CIDS.last);
        assert_eq!(cids.allocate("a"), Ok(GUEST_CIDS.first + 1));
    }
}
