//! One thing at a time for each pod, and no pod waits for another one.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use nova_proto::ids::PodUid;
use tokio::sync::OwnedMutexGuard;

/// The pods for which something is done now.
#[derive(Default)]
pub(crate) struct Turns(Mutex<HashMap<PodUid, Arc<tokio::sync::Mutex<()>>>>);

impl Turns {
    /// Waits until nothing is done for `pod`, and keeps it so until the answer is dropped.
    pub(crate) async fn take(&self, pod: &PodUid) -> OwnedMutexGuard<()> {
        let turn = self.of(pod);
        turn.lock_owned().await
    }

    fn of(&self, pod: &PodUid) -> Arc<tokio::sync::Mutex<()>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // What only this table holds has nobody who waits.
        all.retain(|_, turn| Arc::strong_count(turn) > 1);
        Arc::clone(all.entry(pod.clone()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pod_waits_for_itself_alone() {
        let turns = Turns::default();
        let [a, b] = ["a", "b"].map(|uid| PodUid::new(uid).expect("a uid"));
        let first = turns.take(&a).await;
        let other = turns.take(&b).await;
        {
            let mut second = std::pin::pin!(turns.take(&a));
            tokio::select! {
                biased;
                _ = &mut second => unreachable!("the first turn is not over"),
                () = tokio::task::yield_now() => {}
            }
            drop(first);
            drop(second.await);
        }
        drop(other);
        drop(turns.take(&a).await);
        assert_eq!(turns.0.lock().expect("a lock").len(), 1, "pods are forgotten");
    }
}
