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

/// Runs `count` instances of `client` concurrently and asserts that each returns `expected`.
///
/// The clients share one barrier.
pub(crate) fn run_burst<T: PartialEq + Debug>(
    name: &str,
    count: usize,
    expected: &T,
    client: impl AsyncFn(Rc<Barrier>) -> std::io::Result<T>,
) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let barrier = Rc::new(Barrier::new(count));
    let start = Instant::now();

    let outcomes = LocalSet::new().block_on(&runtime, async {
        let run_one = async || match tokio::time::timeout(CLIENT_TIMEOUT, client(Rc::clone(&barrier))).await {
            Ok(Ok(actual)) if actual == *expected => "ok".to_owned(),
            Ok(Ok(actual)) => format!("{actual:?}"),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out".to_owned(),
        };
        futures_util::future::join_all((0..count).map(|_| run_one())).await
    });

    let mut counts = BTreeMap::new();
    for outcome in outcomes {
        *counts.entry(outcome).or_insert(0) += 1;
    }

    eprintln!("{name}: {count} concurrent clients took {:?}", start.elapsed());
    assert_eq!(counts, BTreeMap::from([("ok".to_owned(), count)]), "{name}");
}
