//! A bounded connection set. When it is full, the longest-idle connection is evicted, so that idle clients cannot lock
//! others out.

use std::future::pending;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

const MAX_CONNECTIONS: usize = 256;
/// Minimum idle time before eviction, so that a burst of clients queues instead of evicting each other.
const MIN_IDLE_TIME: Duration = Duration::from_millis(250);

/// The time of a connection's accept or most recent request.
#[derive(Clone)]
pub(crate) struct LastActive(Arc<Mutex<Instant>>);

impl LastActive {
    /// Records activity now.
    pub(crate) fn touch(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    fn get(&self) -> Instant {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The connections being served.
#[derive(Default)]
pub(crate) struct ConnectionSet {
    tasks: JoinSet<()>,
    entries: Vec<(AbortHandle, LastActive)>,
}

impl ConnectionSet {
    pub(crate) fn has_capacity(&self) -> bool {
        self.tasks.len() < MAX_CONNECTIONS
    }

    /// Spawns a connection task, which must record each request in its [`LastActive`].
    pub(crate) fn spawn<T>(&mut self, connection: impl FnOnce(LastActive) -> T)
    where
        T: Future<Output = ()> + Send + 'static,
    {
        self.entries.retain(|(task, _)| !task.is_finished());

        let last_active = LastActive(Arc::new(Mutex::new(Instant::now())));
        let task = self.tasks.spawn(connection(last_active.clone()));
        self.entries.push((task, last_active));
    }

    /// Waits until capacity may have been freed, evicting an idle connection if the set is full.
    pub(crate) async fn make_room(&mut self) {
        if !self.has_capacity()
            && let Some((idlest, last_active)) = self.entries.iter().min_by_key(|(_, last_active)| last_active.get())
        {
            let evictable_at = last_active.get() + MIN_IDLE_TIME;
            if Instant::now() < evictable_at {
                tokio::select! {
                    _ = self.tasks.join_next() => {}
                    () = sleep_until(evictable_at) => {}
                }
                return;
            }

            tracing::debug!("connection limit reached; evicting the longest-idle connection");
            idlest.abort();
        }

        if self.tasks.join_next().await.is_none() {
            pending::<()>().await;
        }
    }

    /// Waits until all connections have closed.
    pub(crate) async fn join_all(&mut self) {
        while self.tasks.join_next().await.is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tokio::sync::oneshot::error::TryRecvError;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn evicts_longest_idle_when_full() {
        let mut connections = ConnectionSet::default();
        let mut clients = Vec::new();
        while connections.has_capacity() {
            let (open, rx) = oneshot::channel::<()>();
            connections.spawn(|last_active| {
                clients.push((last_active, rx));
                async move {
                    let _open = open;
                    pending::<()>().await;
                }
            });
        }

        clients[0].0.touch();
        let evict = async {
            while !connections.has_capacity() {
                connections.make_room().await;
            }
        };

        timeout(Duration::from_secs(60), evict).await.unwrap();
        let is_closed = |rx: &mut oneshot::Receiver<()>| rx.try_recv() == Err(TryRecvError::Closed);
        let closed: Vec<_> = clients.iter_mut().map(|(_, rx)| is_closed(rx)).collect();
        assert!(closed[1] && closed.iter().filter(|closed| **closed).count() == 1, "{closed:?}");
    }
}
