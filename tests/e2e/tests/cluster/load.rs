//! Closed-loop clients that never retry, built on Go's `net/http` and grpc-go.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_testkit::programs::KillOnDrop;
use nova_testkit::{Shared, wait_for};
use serde::Deserialize;

/// The number of consecutive calls that shows a steady state.
const WINDOW: usize = 60;

/// A finished call. Times are in Unix milliseconds.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Call {
    pub(super) start_ms: u64,
    pub(super) end_ms: u64,
    pub(super) replica: Option<String>,
    pub(super) error: Option<String>,
}

pub(super) struct Load {
    pub(super) url: String,
    calls: Shared<Vec<Call>>,
    _client: KillOnDrop,
}

impl Load {
    pub(super) fn start(url: &str, client: &mut Command) -> Self {
        let mut client = KillOnDrop(client.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap());
        let calls = Shared::<Vec<Call>>::default();

        let output = BufReader::new(client.0.stdout.take().unwrap());
        let sink = Arc::clone(&calls);
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                sink.lock().unwrap().extend(serde_json::from_str::<Call>(&line).ok());
            }
        });

        Self { url: url.to_owned(), calls, _client: client }
    }

    /// Returns the calls that started at or after `since_ms`, in order of completion.
    pub(super) fn calls(&self, since_ms: u64) -> Vec<Call> {
        self.calls.lock().unwrap().iter().filter(|call| call.start_ms >= since_ms).cloned().collect()
    }

    pub(super) fn failures(&self, since_ms: u64) -> Vec<Call> {
        self.calls(since_ms).into_iter().filter(|call| call.error.is_some()).collect()
    }

    /// Waits until the latest calls have all succeeded and were served by exactly `replicas`.
    #[track_caller]
    pub(super) fn wait_for_replicas(&self, since_ms: u64, replicas: &[&str]) {
        let expected: BTreeSet<_> = replicas.iter().copied().map(Some).collect();
        wait_for(&format!("{} is served by {replicas:?}", self.url), || {
            let calls = self.calls(since_ms);
            let latest = calls.last_chunk::<WINDOW>()?;
            (latest.iter().map(|call| call.replica.as_deref()).collect::<BTreeSet<_>>() == expected).then_some(())
        });
    }

    /// Returns the time from `since_ms` to the end of the last failed call.
    pub(super) fn recovery_time(&self, since_ms: u64) -> Duration {
        let last_failure = self.failures(0).iter().map(|call| call.end_ms).max().unwrap_or_default();
        Duration::from_millis(last_failure.saturating_sub(since_ms))
    }

    #[track_caller]
    pub(super) fn assert_no_failures(&self, since_ms: u64) {
        let failures = self.failures(since_ms);
        let total = self.calls(since_ms).len();
        assert!(total > 0 && failures.is_empty(), "{}: of {total} calls, these failed: {failures:#?}", self.url);
    }
}

pub(super) fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap()
}
