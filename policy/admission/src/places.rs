//! Room for connections. When there is none left, the one that has been silent longest goes: who only holds connections keeps nobody out.

use std::future::pending;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// Most connections at a time.
const PLACES: usize = 256;
/// How long one may be silent even then. So a crowd of callers waits for its turn instead of taking each other's places.
const GRACE: Duration = Duration::from_millis(250);

/// When a connection has come, or asked last.
#[derive(Clone)]
pub(crate) struct Heard(Arc<Mutex<Instant>>);

impl Heard {
    /// It asks now.
    pub(crate) fn again(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    fn at(&self) -> Instant {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The connections that are served.
#[derive(Default)]
pub(crate) struct Places {
    tasks: JoinSet<()>,
    taken: Vec<(AbortHandle, Heard)>,
}

impl Places {
    pub(crate) fn have_room(&self) -> bool {
        self.tasks.len() < PLACES
    }

    /// Serves one more, which says when it is asked something.
    pub(crate) fn take<T>(&mut self, connection: impl FnOnce(Heard) -> T)
    where
        T: Future<Output = ()> + Send + 'static,
    {
        self.taken.retain(|(task, _)| !task.is_finished());
        let heard = Heard(Arc::new(Mutex::new(Instant::now())));
        self.taken.push((self.tasks.spawn(connection(heard.clone())), heard));
    }

    /// Waits until there may be more room. If there is none, makes some.
    pub(crate) async fn change(&mut self) {
        if !self.have_room()
            && let Some((longest, heard)) = self.taken.iter().min_by_key(|(_, heard)| heard.at())
        {
            let end = heard.at() + GRACE;
            if Instant::now() < end {
                tokio::select! {
                    _ = self.tasks.join_next() => {}
                    () = sleep_until(end) => {}
                }
                return;
            }
            tracing::debug!("all places are taken; the connection that has been silent longest ends");
            longest.abort();
        }
        if self.tasks.join_next().await.is_none() {
            pending::<()>().await;
        }
    }

    /// Waits until all have ended.
    pub(crate) async fn empty(&mut self) {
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
    async fn when_all_are_taken_the_one_that_is_silent_longest_goes() {
        let mut places = Places::default();
        let mut callers = Vec::new();
        while places.have_room() {
            let (open, end) = oneshot::channel::<()>();
            places.take(|heard| {
                callers.push((heard, end));
                async move {
                    let _open = open;
                    pending::<()>().await;
                }
            });
        }
        callers[0].0.again();
        let room = async {
            while !places.have_room() {
                places.change().await;
            }
        };
        timeout(Duration::from_secs(60), room).await.expect("one goes");
        let is_gone = |end: &mut oneshot::Receiver<()>| end.try_recv() == Err(TryRecvError::Closed);
        let gone: Vec<_> = callers.iter_mut().map(|(_, end)| is_gone(end)).collect();
        assert!(gone[1] && gone.iter().filter(|gone| **gone).count() == 1, "{gone:?}");
    }
}
