//! Per-endpoint byte budgets for the audit log.
//!
//! An endpoint that has spent its budget has its repeated calls summarized. If its other records overdraw the budget,
//! its next calls wait until the debt is repaid. Other endpoints are unaffected, and no record is dropped.
//!
//! Each caller also has a small reserved share, so that a caller that exhausts the budget delays neither other callers
//! nor the app's own egress.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nova_daemon::audit::{BacklogShare, LogHealth, LogLimits};
use nova_daemon::token_bucket::TokenBucket;
use nova_proto::admin::supervisor::AuditBudgetView;
use nova_proto::admin::{Problem, ProblemCode};
use nova_proto::ids::PodUid;

use crate::endpoint::EndpointSpec;
use crate::limits::{Source, memory};
use crate::sync::lock;

/// By default, an endpoint may use a twentieth of the free disk space per hour. After a ten-hour night, a single
/// endpoint then leaves more than half of it.
const FREE_SPACE_DIVISOR: u64 = 20;
/// Lower bound of the default budget, about 60 records per second.
const MIN_BYTES_PER_HOUR: u64 = 100_000_000;
/// With `retain_min_hours`, an endpoint's budget for that whole period is a quarter of the free disk space.
const RETAINED_SPACE_DIVISOR: u64 = 4;
/// Lower bound of that budget. It covers about 25,000 requests, which is more than a large `npm install` makes.
const MIN_RETAINED_BYTES_PER_HOUR: u64 = 16 << 20;
/// With `retain_min_hours`, denials have a separate budget of this fraction.
const DENIAL_DIVISOR: u64 = 8;
/// The token bucket window. An hour's budget can be used in one burst, so an occasionally busy endpoint never waits.
const HOUR: Duration = Duration::from_secs(3600);
/// The last part of a budget, which is kept for summaries and for calls that cannot be summarized.
const RESERVE: Duration = Duration::from_secs(60);
/// How long an effect of the budget is still reported. It exceeds the interval between summaries.
const REPORT_PERIOD: Duration = Duration::from_secs(10);

/// Number of per-caller shares, which add up to half a budget. A keyed hash of the source address selects the share.
const CALLER_SHARES: usize = 64;

/// The budgets of all endpoints, shared by all threads.
pub(super) struct AuditBudgets {
    hourly: Option<u64>,
    limits: LogLimits,
    log: Arc<LogHealth>,
    by_pod: Mutex<HashMap<PodUid, Arc<EndpointBudget>>>,
    hasher: RandomState,
}

pub(super) struct EndpointBudget {
    workload: String,
    pub(super) backlog: BacklogShare,
    bytes: TokenBucket,
    denials: TokenBucket,
    shares: [TokenBucket; CALLER_SHARES],
    /// Whether the last charge reached the reserve. While this is false, checks need not read the clock.
    was_spent: AtomicBool,
    reported_until: Mutex<HashMap<BudgetEffect, Instant>>,
}

/// The effect of a spent budget on a call.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum BudgetEffect {
    Summarized,
    Throttled,
}

impl EndpointBudget {
    /// Returns whether no more than the reserve is left.
    pub(super) fn is_spent(&self) -> bool {
        self.was_spent.load(Ordering::Relaxed) && self.bytes.time_to_refill() + RESERVE > HOUR
    }

    /// Reports an effect that lasts for `duration` from now.
    pub(super) fn report(&self, effect: BudgetEffect, duration: Duration) {
        let end = Instant::now() + duration + REPORT_PERIOD;
        let mut reported_until = lock(&self.reported_until);
        let until = memory::uncharged(|| reported_until.entry(effect).or_insert(end));
        *until = end.max(*until);
    }

    /// Returns whether denials may still be written individually.
    pub(super) fn admits_denial(&self) -> bool {
        self.denials.time_to_refill() <= HOUR
    }

    fn is_reported(&self, effect: BudgetEffect) -> bool {
        lock(&self.reported_until).get(&effect).is_some_and(|until| Instant::now() < *until)
    }

    fn is_unused(&self) -> bool {
        self.bytes.time_to_refill().is_zero() && self.denials.time_to_refill().is_zero() && self.backlog.bytes() == 0
    }
}

impl AuditBudgets {
    /// Gives each endpoint `hourly` bytes per hour, or by default a share of the free space on the log's disk.
    pub(super) fn new(hourly: Option<u64>, limits: LogLimits, log: &Arc<LogHealth>) -> Self {
        Self { hourly, limits, log: Arc::clone(log), by_pod: Mutex::default(), hasher: RandomState::new() }
    }

    /// Returns the budget of `endpoint`, creating it if necessary.
    pub(super) fn for_endpoint(&self, endpoint: &EndpointSpec) -> Arc<EndpointBudget> {
        let mut by_pod = lock(&self.by_pod);
        if let Some(budget) = by_pod.get(&endpoint.pod_uid) {
            return Arc::clone(budget);
        }

        // Evict endpoints that no thread references and whose budget is as good as new.
        by_pod.retain(|_, budget| Arc::strong_count(budget) > 1 || !budget.is_unused());

        let budget = Arc::new(EndpointBudget {
            workload: endpoint.workload.key().to_string(),
            backlog: BacklogShare::default(),
            bytes: TokenBucket::with_window(HOUR),
            denials: TokenBucket::with_window(HOUR),
            shares: std::array::from_fn(|_| TokenBucket::with_window(HOUR)),
            was_spent: AtomicBool::new(false),
            reported_until: Mutex::default(),
        });
        by_pod.insert(endpoint.pod_uid.clone(), Arc::clone(&budget));
        budget
    }

    /// Charges a written record to the endpoint and to the share of `source`.
    pub(super) fn charge(&self, budget: &EndpointBudget, source: Source, bytes: usize, now: Instant) {
        let per_second = self.bytes_per_hour() / HOUR.as_secs();
        self.share(budget, source).charge(now, bytes as u64, per_second / (2 * CALLER_SHARES as u64));

        // A racing thread may store an older value, which the next charge corrects.
        let is_spent = budget.bytes.charge(now, bytes as u64, per_second) + RESERVE > HOUR;
        if budget.was_spent.load(Ordering::Relaxed) != is_spent {
            budget.was_spent.store(is_spent, Ordering::Relaxed);
        }
    }

    /// Charges a written denial, if retention cannot delete it in time to keep the disk from filling.
    pub(super) fn charge_denial(&self, budget: &EndpointBudget, bytes: usize) {
        if self.limits.retain_min_hours.is_some() {
            let per_second = self.bytes_per_hour() / DENIAL_DIVISOR / HOUR.as_secs();
            let _ = budget.denials.acquire(bytes as u64, per_second);
        }
    }

    /// Returns how long the next call from `source` must wait.
    pub(super) fn delay(&self, budget: &EndpointBudget, source: Source) -> Duration {
        if !budget.was_spent.load(Ordering::Relaxed) {
            return Duration::ZERO;
        }

        let delay = budget.bytes.time_to_refill().saturating_sub(HOUR);
        if delay.is_zero() || self.share(budget, source).time_to_refill() <= HOUR { Duration::ZERO } else { delay }
    }

    fn share<'a>(&self, budget: &'a EndpointBudget, source: Source) -> &'a TokenBucket {
        &budget.shares[self.hasher.hash_one(source) as usize % CALLER_SHARES]
    }

    pub(super) fn view(&self, pod: &PodUid) -> AuditBudgetView {
        let by_pod = lock(&self.by_pod);
        let Some(budget) = by_pod.get(pod) else { return AuditBudgetView::default() };
        AuditBudgetView {
            is_summarized: budget.is_reported(BudgetEffect::Summarized),
            is_throttled: budget.is_reported(BudgetEffect::Throttled),
        }
    }

    /// Returns a warning that names the endpoints with this effect, and the `setting` that raises their budget.
    pub(super) fn warning(&self, effect: BudgetEffect, setting: &str) -> Option<Problem> {
        let by_pod = lock(&self.by_pod);
        let affected = by_pod.values().filter(|budget| budget.is_reported(effect));
        let mut names: Vec<_> = affected.map(|budget| budget.workload.as_str()).collect();
        names.sort_unstable();
        names.dedup();

        if names.is_empty() {
            return None;
        }

        let names = names.join(", ");
        let (code, symptom) = match effect {
            BudgetEffect::Summarized => {
                (ProblemCode::AuditSummarized, format!("repeated calls of {names} are summarized"))
            }
            BudgetEffect::Throttled => (ProblemCode::AuditThrottled, format!("calls of {names} are throttled")),
        };

        let remedy = match self.hourly {
            Some(_) => format!("check their traffic, or raise {setting}"),
            None => format!("check their traffic, free space on the log's disk, or set {setting}"),
        };

        let megabytes = self.bytes_per_hour() / 1_000_000;
        let message = format!("{symptom} because their audit records exceed {megabytes} MB an hour; {remedy}");
        Some(Problem::new(code, message))
    }

    fn bytes_per_hour(&self) -> u64 {
        self.hourly.unwrap_or_else(|| default_budget(self.log.free_bytes(), self.limits))
    }
}

/// Returns the default budget in bytes per hour, given `free` bytes on the disk.
fn default_budget(free: u64, limits: LogLimits) -> u64 {
    match limits.retain_min_hours {
        Some(hours) => (free / RETAINED_SPACE_DIVISOR / u64::from(hours)).max(MIN_RETAINED_BYTES_PER_HOUR),
        None => (free / FREE_SPACE_DIVISOR).max(MIN_BYTES_PER_HOUR),
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::endpoint::table::tests::endpoint;
    use crate::limits::fair_queue::tests::source;

    fn spec(pod: &str) -> Arc<EndpointSpec> {
        endpoint(pod, "10.0.0.1", 3).spec()
    }

    #[test]
    fn throttles_only_endpoint_over_budget() {
        let budgets = AuditBudgets::new(Some(3_600_000), LogLimits::default(), &Arc::default());
        let busy = budgets.for_endpoint(&spec("a"));
        let quiet = budgets.for_endpoint(&spec("b"));

        for _ in 0..3_600 {
            assert_eq!(budgets.delay(&busy, Source::GUEST), Duration::ZERO);
            budgets.charge(&busy, Source::GUEST, 1_000, Instant::now());
        }

        assert!(busy.is_spent() && !quiet.is_spent());
        budgets.charge(&busy, Source::GUEST, 100_000, Instant::now());
        let delay = budgets.delay(&busy, Source::GUEST);
        assert!(delay > Duration::from_secs(60) && delay <= Duration::from_secs(100), "{delay:?}");
        assert_eq!(budgets.delay(&quiet, Source::GUEST), Duration::ZERO);

        let same = budgets.for_endpoint(&spec("a"));
        assert!(budgets.delay(&same, Source::GUEST) > Duration::ZERO, "the budget is shared by all threads");
    }

    #[test]
    fn reserves_share_for_other_callers() {
        let budgets = AuditBudgets::new(Some(1_000_000_000), LogLimits::default(), &Arc::default());
        let budget = budgets.for_endpoint(&spec("a"));
        budgets.charge(&budget, source(1), 1_010_000_000, Instant::now());
        assert!(budgets.delay(&budget, source(1)) > Duration::from_secs(30));

        // The greedy caller uses one of 64 shares. A caller with a different share still has 7.8 MB.
        let other = (2..=255).map(source).find(|other| budgets.delay(&budget, *other).is_zero()).unwrap();
        for _ in 0..7 {
            assert_eq!(budgets.delay(&budget, other), Duration::ZERO);
            budgets.charge(&budget, other, 1_000_000, Instant::now());
        }

        budgets.charge(&budget, other, 2_000_000, Instant::now());
        let delay = budgets.delay(&budget, other);
        assert!(delay > Duration::from_secs(30), "a caller that exceeds its share is throttled too");
    }

    #[test]
    fn derives_default_from_retention() {
        let limits = LogLimits { retain_bytes: Some(256 << 20), retain_min_hours: Some(24), ..LogLimits::default() };
        let budgets = [96 << 30, 6 << 30, 0].map(|free| default_budget(free, limits));
        assert_eq!(budgets, [1 << 30, 64 << 20, MIN_RETAINED_BYTES_PER_HOUR]);
    }

    #[test]
    fn derives_default_from_free_space() {
        let default_budget = |free| default_budget(free, LogLimits::default());
        assert_eq!(default_budget(200_000_000_000), 10_000_000_000);
        assert_eq!([1_000_000_000, 0].map(default_budget), [MIN_BYTES_PER_HOUR; 2]);
        let on_device = AuditBudgets::new(None, LogLimits::default(), &Arc::default());
        assert!(on_device.bytes_per_hour() > MIN_BYTES_PER_HOUR, "a device has unlimited free space");
    }
}
