//! Room for connections. When there is none left, the one that has been silent longest goes: who only holds connections keeps nobody out.

use std::future::pending;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// Most connections at a time.
const MAX_CONNECTIONS: usize = 256;
/// How long one may be silent even then. So a crowd of callers waits for its turn instead of taking each other's places.
const MIN_IDLE_TIME: Duration = Duration::from_millis(250);

/// When a connection has come, or asked last.
#[derive(Clone)]
pub(crate) struct LastActive(Arc<Mutex<Instant>>);

impl LastActive {
    /// It asks now.
    pub(crate) fn touch(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    fn get(&self) -> Instant {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The connections that are served.
#[derive(Default)]
pub(crate) struct ConnectionSet {
    tasks: JoinSet<()>,
    entries: Vec<(AbortHandle, LastActive)>,
}

impl ConnectionSet {
    pub(crate) fn has_capacity(&self) -> bool {
        self.tasks.len() < MAX_CONNECTIONS
    }

    /// Serves one more, which says when it is asked something.
    pub(crate) fn spawn<T>(&mut self, connection: impl FnOnce(LastActive) -> T)
    where
        T: Future<Output = ()> + Send + 'static,
    {
        self.entries.retain(|(task, _)| !task.is_finished());
        let last_active = LastActive(Arc::new(Mutex::new(Instant::now())));
        self.entries.push((self.tasks.spawn(connection(last_active.clone())), last_active));
    }

    /// Waits until there may be more room. If there is none, makes some.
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
            tracing::debug!("all places are taken; the connection that has been silent longest ends");
            idlest.abort();
        }
        if self.tasks.join_next().await.is_none() {
            pending::<()>().await;
        }
    }

    /// Waits until all have ended.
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
        timeout(Duration::from_secs(60), evict).await.expect("one goes");
        let is_closed = |rx: &mut oneshot::Receiver<()>| rx.try_recv() == Err(TryRecvError::Closed);
        let closed: Vec<_> = clients.iter_mut().map(|(_, rx)| is_closed(rx)).collect();
        assert!(closed[1] && closed.iter().filter(|closed| **closed).count() == 1, "{closed:?}");
    }
}
