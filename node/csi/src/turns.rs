//! One thing at a time for each pod, and no pod waits for another one.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use nova_proto::ids::PodUid;
use tokio::sync::OwnedMutexGuard;

/// The pods for which something is done now.
#[derive(Default)]
pub(crate) struct PodLocks(Mutex<HashMap<PodUid, Arc<tokio::sync::Mutex<()>>>>);

impl PodLocks {
    /// Waits until nothing is done for `pod`, and keeps it so until the answer is dropped.
    pub(crate) async fn lock(&self, pod: &PodUid) -> OwnedMutexGuard<()> {
        let mutex = self.mutex_for(pod);
        mutex.lock_owned().await
    }

    fn mutex_for(&self, pod: &PodUid) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // What only this table holds has nobody who waits.
        locks.retain(|_, mutex| Arc::strong_count(mutex) > 1);
        Arc::clone(locks.entry(pod.clone()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn serializes_per_pod_only() {
        let locks = PodLocks::default();
        let [a, b] = ["a", "b"].map(|uid| PodUid::new(uid).expect("a uid"));
        let first = locks.lock(&a).await;
        let other = locks.lock(&b).await;
        {
            let mut second = std::pin::pin!(locks.lock(&a));
            tokio::select! {
                biased;
                _ = &mut second => unreachable!("the first turn is not over"),
                () = tokio::task::yield_now() => {}
            }
            drop(first);
            drop(second.await);
        }
        drop(other);
        drop(locks.lock(&a).await);
        assert_eq!(locks.0.lock().expect("a lock").len(), 1, "pods are forgotten");
    }
}
