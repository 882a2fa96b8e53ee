//! Per-pod locks that serialize operations on one pod without blocking other pods.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use nova_proto::ids::PodUid;
use tokio::sync::OwnedMutexGuard;

/// A lock for each pod that has an operation in progress.
#[derive(Default)]
pub(crate) struct PodLocks(Mutex<HashMap<PodUid, Arc<tokio::sync::Mutex<()>>>>);

impl PodLocks {
    pub(crate) async fn lock(&self, pod: &PodUid) -> OwnedMutexGuard<()> {
        self.mutex_for(pod).lock_owned().await
    }

    fn mutex_for(&self, pod: &PodUid) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Drop locks that have no holder or waiter.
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
        let [a, b] = ["a", "b"].map(|uid| PodUid::new(uid).unwrap());
        let first = locks.lock(&a).await;
        let other = locks.lock(&b).await;

        {
            let mut second = std::pin::pin!(locks.lock(&a));
            tokio::select! {
                biased;
                _ = &mut second => unreachable!("the lock is still held"),
                () = tokio::task::yield_now() => {}
            }

            drop(first);
            drop(second.await);
        }

        drop(other);
        drop(locks.lock(&a).await);
        assert_eq!(locks.0.lock().unwrap().len(), 1, "unused locks are dropped");
    }
}
