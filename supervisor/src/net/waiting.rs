//! Callers of apps whose queue is full. They stand in line, and only the first one tries again: each try may be a question to the broker,
//! which answers for all apps of the node.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use nova_proto::broker::Refusal;
use nova_proto::ids::PodUid;
use nova_proto::uds::SocketFile;
use tokio::time::{Instant, sleep_until, timeout};

/// Shortest and longest pause between two tries while the queue of an app is full: its next `accept` makes room.
const PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_secs(1));

/// The lines, one for each app that somebody calls now.
#[derive(Debug, Default)]
pub(super) struct Lines(Mutex<HashMap<(PodUid, SocketFile), Weak<Line>>>);

/// Whoever holds the lock is the first one.
type Line = tokio::sync::Mutex<Option<Full>>;

/// What the first one knows of an app whose queue is full, and leaves to the next one.
#[derive(Debug)]
struct Full {
    since: Instant,
    next_try: Instant,
}

impl Lines {
    /// Opens a connection to an app. While its queue is full, that is tried again for as long as `patience` lasts.
    pub(super) async fn pass<T, F: Future<Output = Result<T, Refusal>>>(
        &self,
        pod: &PodUid,
        file: &SocketFile,
        patience: Duration,
        open: impl Fn() -> F,
    ) -> Result<T, Refusal> {
        if patience.is_zero() {
            return open().await;
        }
        let line = self.line(pod, file);
        let nobody_waits = line.try_lock().is_ok();
        if nobody_waits {
            match open().await {
                Err(Refusal::Overloaded) => {}
                opened => {
                    // Whoever gave up has left word of a queue that was full then.
                    if let Ok(mut full) = line.try_lock() {
                        *full = None;
                    }
                    return opened;
                }
            }
        }
        timeout(patience, wait(&line, open)).await.unwrap_or(Err(Refusal::Overloaded))
    }

    fn line(&self, pod: &PodUid, file: &SocketFile) -> Arc<Line> {
        let mut lines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let app = (pod.clone(), file.clone());
        if let Some(line) = lines.get(&app).and_then(Weak::upgrade) {
            return line;
        }
        lines.retain(|_, line| line.strong_count() > 0);
        let line = Arc::default();
        lines.insert(app, Arc::downgrade(&line));
        line
    }
}

async fn wait<T, F: Future<Output = Result<T, Refusal>>>(line: &Line, open: impl Fn() -> F) -> Result<T, Refusal> {
    let mut full = line.lock().await;
    loop {
        if let Some(full) = &*full {
            sleep_until(full.next_try).await;
        }
        match open().await {
            Err(Refusal::Overloaded) => {
                let now = Instant::now();
                let since = full.as_ref().map_or(now, |full| full.since);
                *full = Some(Full { since, next_try: now + pause(now - since) });
            }
            opened => {
                *full = None;
                return opened;
            }
        }
    }
}

/// How long to rest when the queue has been full for so long: an app that never accepts must not keep the broker busy.
fn pause(full_for: Duration) -> Duration {
    (full_for / 2).clamp(PAUSES.0, PAUSES.1)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(8);

    fn app(pod: &str) -> (PodUid, SocketFile) {
        (PodUid::new(pod).expect("a uid"), SocketFile::new("app.sock").expect("a name"))
    }

    #[tokio::test(start_paused = true)]
    async fn however_many_wait_for_an_app_that_never_accepts_one_of_them_tries() {
        let (lines, (pod, file), tries) = (Lines::default(), app("stuck"), Cell::new(0));
        let open = || async {
            tries.set(tries.get() + 1);
            Err::<(), _>(Refusal::Overloaded)
        };
        // All at once, and then one after another for a minute.
        let calls = (0..900_u64).map(|call| {
            let (lines, pod, file, open) = (&lines, &pod, &file, &open);
            async move {
                sleep(Duration::from_millis(call.saturating_sub(300) * 100)).await;
                lines.pass(pod, file, PATIENCE, open).await
            }
        });
        assert!(join_all(calls).await.into_iter().all(|call| call == Err(Refusal::Overloaded)));
        assert!(tries.get() < 120, "about one a second: {}", tries.get());
        assert!(lines.pass(&pod, &file, Duration::ZERO, || async { Ok(()) }).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn all_who_wait_come_through_soon_after_there_is_room_and_no_other_app_is_held_up() {
        let (lines, (pod, file), began) = (Lines::default(), app("busy"), Instant::now());
        let opens = began + Duration::from_secs(4);
        let open = || async { if Instant::now() < opens { Err(Refusal::Overloaded) } else { Ok(()) } };
        let waiting = join_all((0..300).map(|_| lines.pass(&pod, &file, PATIENCE, open)));
        let other = async {
            sleep(Duration::from_secs(1)).await;
            let (pod, file) = app("other");
            lines.pass(&pod, &file, PATIENCE, || async { Ok(()) }).await.expect("nobody is before it");
            began.elapsed()
        };
        let (waited, other) = tokio::join!(waiting, other);
        assert!(waited.into_iter().all(|call| call.is_ok()));
        assert!(other < Duration::from_secs(2) && began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn an_app_that_was_stuck_once_is_tried_soon_when_its_queue_is_full_again() {
        let (lines, (pod, file)) = (Lines::default(), app("busy"));
        // Somebody calls it all the time, so that its line stays.
        let _line = lines.line(&pod, &file);
        let stuck = lines.pass(&pod, &file, PATIENCE, || async { Err::<(), _>(Refusal::Overloaded) });
        assert_eq!(stuck.await, Err(Refusal::Overloaded));
        lines.pass(&pod, &file, PATIENCE, || async { Ok(()) }).await.expect("there is room");
        let began = Instant::now();
        let opens = began + Duration::from_millis(10);
        let open = || async { if Instant::now() < opens { Err(Refusal::Overloaded) } else { Ok(()) } };
        lines.pass(&pod, &file, PATIENCE, open).await.expect("there is room again");
        assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());
    }

    #[test]
    fn an_app_that_is_full_for_long_is_tried_seldom() {
        let (mut waited, mut tries) = (Duration::ZERO, 0);
        while waited < PATIENCE {
            assert!(pause(waited) <= waited.max(PAUSES.0), "room is found soon after it is there");
            waited += pause(waited);
            tries += 1;
        }
        assert!(tries < 30, "{tries}");
    }
}
