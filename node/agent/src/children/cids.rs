//! CIDs for guests behind the kernel's own vsock. There a guest is its CID, so each boot has one that no guest had for long: what still
//! calls a former guest reaches nobody. Machines that somebody else starts, such as Kata's, bring theirs.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::IdRange;

/// 0 to 2 are the hypervisor, the loopback and the host; the highest stands for any.
const GUESTS: IdRange = IdRange { first: 3, last: u32::MAX - 1 };

/// The CIDs.
#[derive(Debug, Default)]
pub struct Cids(Mutex<Given>);

#[derive(Debug, Default)]
struct Given {
    by_pod: BTreeMap<String, u32>,
    last: Option<u32>,
}

impl Cids {
    /// Gives the next boot of the pod a CID of its own. The first one is chosen at random, so that an agent which starts anew does not
    /// begin with those that the one before gave.
    ///
    /// # Errors
    /// When there is no randomness, or no CID left.
    pub fn give(&self, pod_uid: &str) -> Result<u32, String> {
        let mut given = self.lock();
        let last = match given.last {
            Some(last) => last,
            None => getrandom::u32().map_err(|error| format!("no random CID: {error}"))?,
        };
        let cid = GUESTS.next_free(Some(last), |cid| given.by_pod.values().any(|taken| *taken == cid));
        let cid = cid.ok_or("every CID is taken: drain some pods")?;
        given.by_pod.insert(pod_uid.to_owned(), cid);
        given.last = Some(cid);
        Ok(cid)
    }

    /// The CID of the pod's guest, if it has one.
    #[must_use]
    pub fn of(&self, pod_uid: &str) -> Option<u32> {
        self.lock().by_pod.get(pod_uid).copied()
    }

    /// Notes the CID that the pod's guest has already.
    pub(crate) fn keep(&self, pod_uid: &str, cid: u32) {
        self.lock().by_pod.insert(pod_uid.to_owned(), cid);
    }

    /// The pod's guest is gone: its CID may be another one's when all others had their turn.
    pub(crate) fn take_back(&self, pod_uid: &str) {
        self.lock().by_pod.remove(pod_uid);
    }

    fn lock(&self) -> MutexGuard<'_, Given> {
        // Every change under the lock is complete before anything can panic.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_guests_have_one_cid_and_none_is_given_again_at_once() {
        let cids = Cids::default();
        let mut seen = Vec::new();
        for boot in 0..100 {
            seen.push(cids.give("a").expect("there are many"));
            seen.push(cids.give(&format!("b{boot}")).expect("there are many"));
            cids.take_back(&format!("b{boot}"));
        }
        assert_eq!(cids.of("a"), seen.get(198).copied(), "that of its last boot");
        assert_eq!(cids.of("b1"), None);
        assert!(seen.iter().all(|cid| GUESTS.contains(*cid)));
        seen.sort_unstable();
        seen.dedup();
        assert_eq!(seen.len(), 200);
    }

    #[test]
    fn the_highest_cid_is_followed_by_the_lowest_that_is_free() {
        let cids = Cids::default();
        cids.keep("kept", GUESTS.first);
        cids.lock().last = Some(GUESTS.last);
        assert_eq!(cids.give("a"), Ok(GUESTS.first + 1));
    }
}
