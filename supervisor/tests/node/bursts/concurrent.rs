//! Runs many clients concurrently and checks their results.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::sync::Barrier;
use tokio::task::LocalSet;

/// Size of a typical large burst: a page with many assets, a batch job or a load balancer starting up.
pub(crate) const BURST_SIZE: usize = 1000;
/// Long enough for a thousand handshakes in a debug build on a busy machine.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(120);

/// A barrier shared by the clients of one burst.
#[derive(Clone)]
pub(crate) struct BurstBarrier(Rc<Barrier>);

impl BurstBarrier {
    /// Waits until every client has reached this point.
    pub(crate) async fn wait(&self) {
        self.0.wait().await;
    }
}

/// Runs `count` instances of `client` concurrently and asserts that each returns `expected`.
pub(crate) fn run_burst<T: PartialEq + Debug>(
    name: &str,
    count: usize,
    expected: &T,
    client: impl AsyncFn(usize, BurstBarrier) -> std::io::Result<T>,
) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let barrier = BurstBarrier(Rc::new(Barrier::new(count)));
    let start = Instant::now();
    let outcomes = LocalSet::new().block_on(&runtime, async {
        let run_one = |index| {
            let (client, barrier) = (&client, barrier.clone());
            async move {
                match tokio::time::timeout(CLIENT_TIMEOUT, client(index, barrier)).await {
                    Ok(Ok(actual)) if actual == *expected => "ok".to_owned(),
                    Ok(Ok(actual)) => format!("{actual:?}"),
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => "timed out".to_owned(),
                }
            }
        };
        futures_util::future::join_all((0..count).map(run_one)).await
    });
    let mut counts = BTreeMap::new();
    for outcome in outcomes {
        *counts.entry(outcome).or_insert(0) += 1;
    }
    eprintln!("{name}: {count} concurrent clients took {:?}", start.elapsed());
    assert_eq!(counts, BTreeMap::from([("ok".to_owned(), count)]), "{name}");
}
