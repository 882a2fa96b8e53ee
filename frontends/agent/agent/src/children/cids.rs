//! CID allocation for guests on kernel vsock.
//!
//! The CID is the guest's identity there, so each boot gets one that has not been used recently, and stale connections
//! cannot reach a new guest. Externally started VMs, such as Kata's, bring their own.

use std::collections::BTreeMap;
use std::sync::Mutex;

use super::IdRange;
use crate::lock;

/// CIDs 0 to 2 are reserved for the hypervisor, loopback and host, and `u32::MAX` is `VMADDR_CID_ANY`.
const GUEST_CIDS: IdRange = IdRange { first: 3, last: u32::MAX - 1 };

/// An error allocating a CID.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CidError {
    #[error("failed to generate a random CID: {0}")]
    Random(getrandom::Error),
    #[error("no free CID: drain some pods")]
    Exhausted,
}

/// Allocates guest CIDs round-robin.
#[derive(Debug, Default)]
pub struct CidAllocator(Mutex<Allocations>);

#[derive(Debug, Default)]
struct Allocations {
    by_pod: BTreeMap<String, u32>,
    last: Option<u32>,
}

impl CidAllocator {
    /// Allocates a CID for the pod's next boot. The first is random, so that a restarted agent does not reuse its
    /// predecessor's CIDs.
    pub fn allocate(&self, pod_uid: &str) -> Result<u32, CidError> {
        let mut state = lock(&self.0);
        let last = match state.last {
            Some(last) => last,
            None => getrandom::u32().map_err(CidError::Random)?,
        };

        let cid = GUEST_CIDS.next_free(Some(last), |cid| state.by_pod.values().any(|taken| *taken == cid));
        let cid = cid.ok_or(CidError::Exhausted)?;

        state.by_pod.insert(pod_uid.to_owned(), cid);
        state.last = Some(cid);
        Ok(cid)
    }

    /// Returns the CID of the pod's guest, if it has one.
    pub fn get(&self, pod_uid: &str) -> Option<u32> {
        lock(&self.0).by_pod.get(pod_uid).copied()
    }

    /// Records a CID that the pod's guest already has.
    pub(crate) fn reserve(&self, pod_uid: &str, cid: u32) {
        lock(&self.0).by_pod.insert(pod_uid.to_owned(), cid);
    }

    /// Releases the pod's CID. It is reused only after the allocator wraps around.
    pub(crate) fn release(&self, pod_uid: &str) {
        lock(&self.0).by_pod.remove(pod_uid);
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
            allocated.push(cids.allocate("a").unwrap());
            allocated.push(cids.allocate(&format!("b{boot}")).unwrap());
            cids.release(&format!("b{boot}"));
        }

        assert_eq!(cids.get("a"), allocated.get(198).copied(), "CID of the latest boot");
        assert_eq!(cids.get("b1"), None);
        assert!(allocated.iter().all(|cid| GUEST_CIDS.contains(*cid)));

        allocated.sort_unstable();
        allocated.dedup();
        assert_eq!(allocated.len(), 200);
    }

    #[test]
    fn wraps_to_lowest_free_cid() {
        let cids = CidAllocator::default();
        cids.reserve("adopted", GUEST_CIDS.first);
        lock(&cids.0).last = Some(GUEST_CIDS.last);
        assert_eq!(cids.allocate("a"), Ok(GUEST_CIDS.first + 1));
    }
}
