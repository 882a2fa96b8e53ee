//! Many who do the same at the same time.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::sync::Barrier;
use tokio::task::LocalSet;

/// As many as the issue of most bursts: a page with many parts, a batch, a load balancer that starts.
pub(crate) const BURST_SIZE: usize = 1000;
/// Longer than a thousand handshakes take in a debug build on a busy machine.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(120);

/// Those who do something together.
#[derive(Clone)]
pub(crate) struct BurstBarrier(Rc<Barrier>);

impl BurstBarrier {
    /// Waits until all have come as far.
    pub(crate) async fn wait(&self) {
        self.0.wait().await;
    }
}

/// Runs `what` so many times at once; every one of them must come to `wanted`.
pub(crate) fn run_burst<T: PartialEq + Debug>(
    name: &str,
    count: usize,
    expected: &T,
    client: impl AsyncFn(usize, BurstBarrier) -> std::io::Result<T>,
) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let barrier = BurstBarrier(Rc::new(Barrier::new(count)));
    let start = Instant::now();
    let outcomes = LocalSet::new().block_on(&runtime, async {
        let run_one = |index| {
            let (client, barrier) = (&client, barrier.clone());
            async move {
                match tokio::time::timeout(CLIENT_TIMEOUT, client(index, barrier)).await {
                    Ok(Ok(actual)) if actual == *expected => "as wanted".to_owned(),
                    Ok(Ok(actual)) => format!("{actual:?}"),
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => "not in time".to_owned(),
                }
            }
        };
        futures_util::future::join_all((0..count).map(run_one)).await
    });
    let mut counts = BTreeMap::new();
    for outcome in outcomes {
        *counts.entry(outcome).or_insert(0) += 1;
    }
    eprintln!("{name}: {count} at once took {:?}", start.elapsed());
    assert_eq!(counts, BTreeMap::from([("as wanted".to_owned(), count)]), "{name}");
}
