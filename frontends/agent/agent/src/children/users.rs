//! UID allocation for VMMs. Each pod holds its own UID for as long as it is placed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;

use nova_launcher::{VacateError, vacate_uid};

use super::IdRange;
use crate::lock;

/// An error allocating a UID for a VMM.
#[derive(Debug, thiserror::Error)]
pub enum UidError {
    #[error("no free UID for VMMs: widen --vmm-users")]
    Exhausted,
    #[error(transparent)]
    Vacate(#[from] VacateError),
}

/// Allocates VMM UIDs round-robin.
#[derive(Debug)]
pub struct UidAllocator {
    /// `None` if all VMMs have the same user.
    range: Option<IdRange>,
    /// The agent's executable, used to kill processes left behind by a VMM.
    self_exe: PathBuf,
    state: Mutex<Allocations>,
}

#[derive(Debug, Default)]
struct Allocations {
    by_pod: BTreeMap<String, u32>,
    last: Option<u32>,
}

impl UidAllocator {
    /// Creates an allocator for `range`, or a disabled one if it is `None`.
    pub fn new(range: Option<IdRange>, self_exe: PathBuf) -> Self {
        Self { range, self_exe, state: Mutex::default() }
    }

    /// Returns the UID for the pod's next boot, after killing any process that still runs as it. The pod keeps the UID
    /// until it is released. Returns `None` if all VMMs have the same user.
    ///
    /// # Errors
    /// Fails if the range is exhausted, or if processes of the UID's previous holder may have survived. In the latter
    /// case a retry gets a different UID.
    pub async fn allocate(&self, pod_uid: &str) -> Result<Option<u32>, UidError> {
        let Some(user) = self.choose(pod_uid)? else { return Ok(None) };
        if let Err(error) = vacate_uid(&self.self_exe, user).await {
            lock(&self.state).by_pod.remove(pod_uid);
            return Err(error.into());
        }
        Ok(Some(user))
    }

    fn choose(&self, pod_uid: &str) -> Result<Option<u32>, UidError> {
        let Some(range) = self.range else { return Ok(None) };
        let mut state = lock(&self.state);
        if let Some(user) = state.by_pod.get(pod_uid) {
            return Ok(Some(*user));
        }

        let user = range.next_free(state.last, |user| state.by_pod.values().any(|taken| *taken == user));
        let user = user.ok_or(UidError::Exhausted)?;

        state.by_pod.insert(pod_uid.to_owned(), user);
        state.last = Some(user);
        Ok(Some(user))
    }

    /// Returns the UID allocated to the pod's VMM, if any.
    pub fn get(&self, pod_uid: &str) -> Option<u32> {
        lock(&self.state).by_pod.get(pod_uid).copied()
    }

    /// Records the UID of a running VMM. Returns `false` if it does not fit the configured range, in which case the VMM
    /// cannot be adopted.
    pub(crate) fn reserve(&self, pod_uid: &str, user: Option<u32>) -> bool {
        match (self.range, user) {
            (None, None) => true,
            (Some(range), Some(user)) if range.contains(user) => {
                lock(&self.state).by_pod.insert(pod_uid.to_owned(), user);
                true
            }
            _ => false,
        }
    }

    /// Kills any processes left by the pod's VMM and frees its UID.
    pub(crate) async fn release(&self, pod_uid: &str) {
        let Some(user) = self.get(pod_uid) else { return };
        if let Err(error) = vacate_uid(&self.self_exe, user).await {
            tracing::warn!(pod = pod_uid, "{error}");
        }
        lock(&self.state).by_pod.remove(pod_uid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGE: IdRange = IdRange { first: 10, last: 12 };

    #[tokio::test]
    async fn reuses_released_uids_last() {
        let users = UidAllocator::new(Some(RANGE), "/bin/true".into());
        for (pod, user) in [("a", 10), ("b", 11), ("a", 10)] {
            assert_eq!(users.allocate(pod).await.unwrap(), Some(user));
        }

        users.release("a").await;
        assert_eq!((users.allocate("c").await.unwrap(), users.allocate("d").await.unwrap()), (Some(12), Some(10)));
        assert!(matches!(users.allocate("e").await, Err(UidError::Exhausted)));
        assert_eq!(users.get("b"), Some(11));
        assert!(users.reserve("b", Some(11)) && !users.reserve("x", Some(13)) && !users.reserve("x", None));
    }

    #[tokio::test]
    async fn skips_uid_that_cannot_be_vacated() {
        let users = UidAllocator::new(Some(RANGE), "/bin/false".into());
        for user in [10, 11] {
            assert!(users.allocate("a").await.unwrap_err().to_string().contains(&format!("user {user}:")));
            assert_eq!(users.get("a"), None);
        }
    }

    #[tokio::test]
    async fn allocates_nothing_without_range() {
        let users = UidAllocator::new(None, "/bin/false".into());
        assert_eq!(users.allocate("a").await.unwrap(), None);
        assert_eq!(users.get("a"), None);
    }
}
