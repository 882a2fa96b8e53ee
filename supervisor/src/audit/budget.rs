//! How many bytes the audit lines of an endpoint may take. An endpoint that has written more waits before its next
//! call, and no other endpoint does; no line is left out. Each caller of an endpoint has a small part of the budget to
//! itself, so that one who uses up the rest holds up neither other callers nor the app's own calls.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use nova_daemon::audit::Health;
use nova_daemon::bucket::Bucket;
use nova_proto::ids::PodUid;

use crate::endpoint::EndpointSpec;
use crate::limits::Source;

/// By default an endpoint may take a twentieth of the free disk space in an hour: after a night of ten hours, one
/// endpoint alone has left more than half.
const SHARE: u64 = 20;
/// Least default in bytes an hour, however little is free: 60 lines a second.
const LEAST: u64 = 100_000_000;
/// The budget of an hour can be used at once, so that an endpoint that is busy now and then never waits.
const HOUR: Duration = Duration::from_secs(3600);
/// An endpoint that has less than this left is named in a warning.
const NEARLY: Duration = Duration::from_secs(5);

/// Number of parts for callers, together half a budget. A keyed hash of the address says which part a caller has.
const PARTS: usize = 64;

/// What the endpoints have taken, for all threads.
pub(super) struct Budgets {
    hourly: Option<u64>,
    log: Arc<Health>,
    by_pod: Mutex<HashMap<PodUid, Arc<Taken>>>,
    hasher: RandomState,
}

/// What one endpoint has taken.
pub(super) struct Taken {
    workload: String,
    bytes: Bucket,
    parts: [Bucket; PARTS],
}

impl Budgets {
    /// `hourly` bytes for each endpoint; none: a share of the free space on the disk of `log`.
    pub(super) fn new(hourly: Option<u64>, log: &Arc<Health>) -> Self {
        Self { hourly, log: Arc::clone(log), by_pod: Mutex::default(), hasher: RandomState::new() }
    }

    /// What this endpoint has taken.
    pub(super) fn of(&self, endpoint: &EndpointSpec) -> Arc<Taken> {
        let mut by_pod = self.by_pod.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(taken) = by_pod.get(&endpoint.pod_uid) {
            return Arc::clone(taken);
        }
        // Forgets endpoints that no thread holds and whose use of the budget has run off.
        by_pod.retain(|_, taken| Arc::strong_count(taken) > 1 || !taken.bytes.used().is_zero());
        let workload = endpoint.workload.id.to_string();
        let parts = std::array::from_fn(|_| Bucket::holding(HOUR));
        let taken = Arc::new(Taken { workload, bytes: Bucket::holding(HOUR), parts });
        by_pod.insert(endpoint.pod_uid.clone(), Arc::clone(&taken));
        taken
    }

    /// Charges a line that was written about a call of `source`.
    pub(super) fn charge(&self, taken: &Taken, source: Source, bytes: usize) {
        let per_second = self.hourly() / HOUR.as_secs();
        let _ = taken.bytes.take(bytes as u64, per_second);
        let _ = self.part(taken, source).take(bytes as u64, per_second / (2 * PARTS as u64));
    }

    /// How long the next call of `source` has to wait.
    pub(super) fn wait(&self, taken: &Taken, source: Source) -> Duration {
        let wait = taken.bytes.used().saturating_sub(HOUR);
        if wait.is_zero() || self.part(taken, source).used() <= HOUR { Duration::ZERO } else { wait }
    }

    fn part<'a>(&self, taken: &'a Taken, source: Source) -> &'a Bucket {
        &taken.parts[self.hasher.hash_one(source) as usize % PARTS]
    }

    /// Names the endpoints whose calls wait, or soon will.
    pub(super) fn warning(&self) -> Option<String> {
        let by_pod = self.by_pod.lock().unwrap_or_else(PoisonError::into_inner);
        let slowed = by_pod.values().filter(|taken| taken.bytes.used() + NEARLY > HOUR);
        let mut names: Vec<_> = slowed.map(|taken| taken.workload.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        let megabytes = self.hourly() / 1_000_000;
        (!names.is_empty()).then(|| {
            format!(
                "calls of {} wait, because their audit lines take more than {megabytes} MB an hour; look what they call, \
                 free space on the log's disk, or set [audit] bytes_per_hour",
                names.join(", ")
            )
        })
    }

    fn hourly(&self) -> u64 {
        self.hourly.unwrap_or_else(|| share_of(self.log.free()))
    }
}

/// The default budget in bytes an hour, with `free` bytes free on the disk.
fn share_of(free: u64) -> u64 {
    (free / SHARE).max(LEAST)
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;
    use crate::endpoint::table::tests::endpoint;

    fn spec(pod: &str) -> Arc<EndpointSpec> {
        endpoint(pod, "10.0.0.1", 3).spec()
    }

    #[test]
    fn the_budget_of_an_hour_can_be_taken_at_once_and_then_only_who_took_it_waits() {
        let budgets = Budgets::new(Some(3_600_000), &Arc::default());
        let (busy, quiet) = (budgets.of(&spec("a")), budgets.of(&spec("b")));
        for _ in 0..3_600 {
            assert_eq!(budgets.wait(&busy, Source::GUEST), Duration::ZERO);
            budgets.charge(&busy, Source::GUEST, 1_000);
        }
        assert!(budgets.warning().is_some_and(|warning| warning.contains("3 MB an hour")));
        budgets.charge(&busy, Source::GUEST, 100_000);
        let wait = budgets.wait(&busy, Source::GUEST);
        assert!(wait > Duration::from_secs(60) && wait <= Duration::from_secs(100), "{wait:?}");
        assert_eq!(budgets.wait(&quiet, Source::GUEST), Duration::ZERO);
        assert!(budgets.wait(&budgets.of(&spec("a")), Source::GUEST) > Duration::ZERO, "all threads see the same");
    }

    #[test]
    fn a_caller_who_takes_the_whole_budget_leaves_others_their_part() {
        let budgets = Budgets::new(Some(1_000_000_000), &Arc::default());
        let called = budgets.of(&spec("a"));
        let source = |n: u8| Source::from(IpAddr::from([192, 0, 2, n]));
        budgets.charge(&called, source(1), 1_010_000_000);
        assert!(budgets.wait(&called, source(1)) > Duration::from_secs(30));
        // The greedy caller has one of 64 parts; a caller with another part has 7.8 MB of it.
        let other = (2..=255).map(source).find(|other| budgets.wait(&called, *other).is_zero()).expect("another part");
        for _ in 0..7 {
            assert_eq!(budgets.wait(&called, other), Duration::ZERO);
            budgets.charge(&called, other, 1_000_000);
        }
        budgets.charge(&called, other, 2_000_000);
        assert!(budgets.wait(&called, other) > Duration::from_secs(30), "beyond its part it is as others are");
    }

    #[test]
    fn without_a_number_a_budget_follows_what_is_free() {
        for (free, hourly) in [(200_000_000_000, 10_000_000_000), (1_000_000_000, LEAST), (0, LEAST)] {
            assert_eq!(share_of(free), hourly);
        }
        assert!(Budgets::new(None, &Arc::default()).hourly() > LEAST, "a device takes whatever comes");
    }
}
