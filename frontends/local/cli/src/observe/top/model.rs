//! Traffic statistics and recent denials, in memory that does not grow with the number of records.

use std::collections::{BTreeMap, VecDeque};
use std::time::UNIX_EPOCH;

use nova_audit::{Direction, Outcome, RecordKind};
use serde::Serialize;

use super::requests::RequestCounts;
use crate::observe::event::Event;

/// The period that rates, percentiles and counts cover, in seconds.
pub(super) const WINDOW_SECS: u64 = 60;
pub(super) const MAX_DENIALS: usize = 200;
/// Maximum workloads that are taken from records, whose node chooses their names.
const MAX_WORKLOADS: usize = 10_000;

#[derive(Default)]
pub(super) struct Model {
    /// Whether the records are a platform's, whose workloads are known only from them.
    is_platform: bool,
    /// By pod UID, then by Unix second. Records of other pods are not counted. On a platform, by `tenant/name`.
    traffic: BTreeMap<String, BTreeMap<u64, Bucket>>,
    /// Newest first. A repeated call keeps its place.
    pub(super) denials: VecDeque<Denial>,
    /// The key of the selected denial, which is never evicted.
    selected: Option<String>,
}

#[derive(Default)]
struct Bucket {
    inbound: u64,
    outbound: u64,
    denied: u64,
    failed: u64,
    /// Requests by duration in microseconds, rounded to two digits so that there are few keys.
    durations: BTreeMap<u64, u64>,
    requests: RequestCounts,
}

/// A denied or failed call, and its repetitions.
pub(super) struct Denial {
    key: String,
    /// The first record, with the `count` of all and the `time` of the latest.
    pub(super) event: Event,
}

/// A workload's traffic within the window.
#[derive(Serialize)]
pub(super) struct Stats {
    pub(super) inbound_per_s: f64,
    pub(super) outbound_per_s: f64,
    pub(super) inbound_success_percent: Option<f64>,
    pub(super) outbound_success_percent: Option<f64>,
    pub(super) p50_us: Option<u64>,
    pub(super) p99_us: Option<u64>,
    pub(super) denied: u64,
    pub(super) failed: u64,
    pub(super) requests: RequestCounts,
}

impl Model {
    pub(super) fn for_platform() -> Self {
        Self { is_platform: true, ..Self::default() }
    }

    /// Forgets the traffic that has left the window, and returns the workloads that still have some.
    pub(super) fn active_workloads(&mut self, now: u64) -> Vec<String> {
        self.traffic.retain(|_, buckets| {
            buckets.retain(|second, _| is_recent(*second, now));
            !buckets.is_empty()
        });
        self.traffic.keys().cloned().collect()
    }

    /// Sets the pods to count traffic for, and forgets the traffic that has left the window.
    pub(super) fn track<'a>(&mut self, pods: impl Iterator<Item = &'a str>, now: u64) {
        let mut old = std::mem::take(&mut self.traffic);
        for pod in pods {
            let mut buckets = old.remove(pod).unwrap_or_default();
            buckets.retain(|second, _| is_recent(*second, now));
            self.traffic.insert(pod.to_owned(), buckets);
        }
    }

    /// Counts a record in its workload's statistics.
    pub(super) fn count(&mut self, event: &Event, now: u64) {
        let second = unix_second(event.time());
        if !is_recent(second, now) {
            return;
        }

        let key = if self.is_platform { event.workload_key() } else { event.pod_uid().to_owned() };
        if self.is_platform && self.traffic.len() < MAX_WORKLOADS {
            self.traffic.entry(key.clone()).or_default();
        }
        let Some(buckets) = self.traffic.get_mut(&key) else { return };

        let bucket = buckets.entry(second).or_default();
        bucket.requests.add(event.network(), event.count());

        match event.outcome() {
            Outcome::Unused => return,
            Outcome::Denied => bucket.denied += event.count(),
            Outcome::Failed => bucket.failed += event.count(),
            Outcome::Allowed | Outcome::Closed => {
                if event.network().kind == RecordKind::Request
                    && let Some(duration) = event.network().duration_us
                {
                    let unit = 10u64.pow(duration.checked_ilog10().unwrap_or(0).saturating_sub(1));
                    *bucket.durations.entry(duration / unit * unit).or_default() += 1;
                }
            }
        }

        match event.network().direction.known() {
            Some(Direction::Ingress) => bucket.inbound += event.count(),
            Some(Direction::Egress) => bucket.outbound += event.count(),
            None => {}
        }
    }

    /// Lists a record if it is a failure. One from the history is added at the end, if there is room.
    pub(super) fn list(&mut self, event: Event, is_history: bool) {
        // The caller has a record of the same call, which on a platform may be on another node.
        if !event.is_failure() || (event.call_id().is_some() && !self.is_platform) {
            return;
        }

        // An inbound call from an address names the client's port, which differs each time.
        let call = match event.network().src.rsplit_once(':') {
            Some((ip, _)) if event.is_inbound() => event.call().replace(&event.network().src, ip),
            _ => event.call(),
        };

        let key = format!("{} {} {:?} {call}", event.pod_uid(), event.reason_label(), event.network().dest_port);
        if let Some(Denial { event: first, .. }) = self.denials.iter_mut().find(|denial| denial.key == key) {
            first.add_repetition(&event);
        } else if !is_history {
            self.denials.push_front(Denial { key, event });
            if self.denials.len() > MAX_DENIALS {
                let is_oldest_selected = self.selected_index() == Some(MAX_DENIALS);
                let evicted = if is_oldest_selected { MAX_DENIALS - 1 } else { MAX_DENIALS };
                self.denials.remove(evicted);
            }
        } else if self.denials.len() < MAX_DENIALS {
            self.denials.push_back(Denial { key, event });
        } else if let Some(oldest) = self.denials.iter_mut().min_by(|a, b| a.event.time().cmp(b.event.time()))
            && oldest.event.time() < event.time()
        {
            // Logs are read one after the other, and the first must not take all the room.
            *oldest = Denial { key, event };
        }
    }

    /// Returns the statistics of a pod that has existed for `age` seconds.
    pub(super) fn stats(&self, pod_uid: &str, age: u64) -> Stats {
        let buckets = || self.traffic.get(pod_uid).into_iter().flat_map(BTreeMap::values);
        let mut durations = BTreeMap::<u64, u64>::new();
        for (duration, count) in buckets().flat_map(|bucket| &bucket.durations) {
            *durations.entry(*duration).or_default() += count;
        }

        let mut requests = RequestCounts::default();
        for bucket in buckets() {
            requests.merge(&bucket.requests);
        }

        let rate = |count: u64| count as f64 / age.clamp(1, WINDOW_SECS) as f64;
        Stats {
            inbound_per_s: rate(buckets().map(|bucket| bucket.inbound).sum()),
            outbound_per_s: rate(buckets().map(|bucket| bucket.outbound).sum()),
            inbound_success_percent: requests.success_percent(Direction::Ingress),
            outbound_success_percent: requests.success_percent(Direction::Egress),
            p50_us: percentile(&durations, 50),
            p99_us: percentile(&durations, 99),
            denied: buckets().map(|bucket| bucket.denied).sum(),
            failed: buckets().map(|bucket| bucket.failed).sum(),
            requests,
        }
    }

    pub(super) fn selected_index(&self) -> Option<usize> {
        self.denials.iter().position(|denial| Some(&denial.key) == self.selected.as_ref())
    }

    /// Moves the selection, or selects the newest denial if there is none, and returns the selected record.
    pub(super) fn select(&mut self, rows: isize) -> Option<&Event> {
        let index = self.selected_index().map_or(0, |index| index.saturating_add_signed(rows));
        let denial = self.denials.get(index.min(self.denials.len().saturating_sub(1)))?;
        self.selected = Some(denial.key.clone());
        Some(&denial.event)
    }

    pub(super) fn deselect(&mut self) {
        self.selected = None;
    }
}

/// Returns the nearest-rank percentile of a map from values to their counts.
fn percentile(histogram: &BTreeMap<u64, u64>, percent: u64) -> Option<u64> {
    let total: u64 = histogram.values().sum();
    let rank = (total * percent).div_ceil(100);

    let mut seen = 0;
    for (value, count) in histogram {
        seen += count;
        if seen >= rank {
            return Some(*value);
        }
    }

    None
}

/// Parses an RFC 3339 time. An invalid one is in the distant past.
pub(super) fn unix_second(time: &str) -> u64 {
    let since_epoch = humantime::parse_rfc3339(time).ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    since_epoch.unwrap_or_default().as_secs()
}

/// A record can be slightly newer than `now`, which was read first.
pub(super) fn is_recent(second: u64, now: u64) -> bool {
    second.abs_diff(now) < WINDOW_SECS
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::observe::tests::to_event;

    fn request(verdict: &str, path: &str, duration_us: u64) -> Event {
        to_event(&json!({
            "time": "1970-01-01T00:01:40.5Z", "kind": "request", "direction": "egress", "pod_uid": "p", "path": path,
            "dest_host": "a.test", "dest_port": 80, "method": "GET", "verdict": verdict, "duration_us": duration_us,
        }))
    }

    #[test]
    fn flood_is_bounded_and_keeps_selection() {
        let mut model = Model::default();
        model.list(request("deny", "/chosen", 0), false);
        model.select(0);
        (0..5 * MAX_DENIALS).for_each(|n| model.list(request("deny", &format!("/{}", n / 2), 0), false));
        assert_eq!(model.denials.len(), MAX_DENIALS);
        assert_eq!((model.denials[0].event.network().path.as_str(), model.denials[0].event.count()), ("/499", 2));
        assert_eq!(model.select(0).unwrap().network().path.as_str(), "/chosen");
    }

    #[test]
    fn rates_include_summarized_calls() {
        let mut model = Model::default();
        model.track(["p"].into_iter(), 100);

        for kind in ["request", "close", "connection"] {
            let summary = json!({
                "time": "1970-01-01T00:01:40.5Z", "kind": "summary", "direction": "egress", "pod_uid": "p",
                "verdict": "allow", "repeated_kind": kind, "count": 60, "duration_us": 60_000,
            });
            if let Some(event) = Event::parse(&summary.to_string()) {
                model.count(&event, 100);
            }
        }

        let stats = model.stats("p", 1000);
        assert_eq!((stats.outbound_per_s, stats.p99_us), (2.0, None));
    }

    #[test]
    fn counts_slow_request_once() {
        for verdict in ["allow", "would_deny"] {
            for last in ["request", "lost"] {
                let parse = |kind: &str| {
                    let record = json!({
                        "kind": kind, "direction": "egress", "phase": "request", "verdict": verdict, "reason": "rule",
                    });
                    Event::parse(&record.to_string())
                };
                assert!(parse("open").is_none() && parse(last).is_some(), "{verdict} {last}");
            }
        }
    }

    #[test]
    fn success_rate_follows_statuses() {
        let mut model = Model::default();
        model.track(["p"].into_iter(), 100);

        for changes in [
            // Six successes.
            json!({"kind": "summary", "repeated_kind": "request", "count": 4}),
            json!({"status": 404}),
            json!({"kind": "open", "status": 101, "verdict": "would_deny"}),
            // Two failures.
            json!({"status": 500}),
            json!({"grpc_status": 14}),
            // Neither.
            json!({"kind": "close", "status": 101, "verdict": "would_deny"}),
            json!({"kind": "open", "phase": "opaque", "method": "CONNECT"}),
            json!({"verdict": "deny", "status": 403}),
            json!({"close": "aborted"}),
        ] {
            let mut record = json!({
                "time": "1970-01-01T00:01:40.5Z", "kind": "request", "direction": "ingress", "phase": "request",
                "pod_uid": "p", "method": "GET", "rule": "r", "verdict": "allow", "reason": "rule", "status": 200,
                "close": "done",
            });
            record.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
            model.count(&Event::parse(&record.to_string()).unwrap(), 100);
        }

        let stats = model.stats("p", 1000);
        assert_eq!(stats.inbound_success_percent, Some(75.0));
        assert_eq!(stats.outbound_success_percent, None);

        let unavailable = json!({
            "direction": "ingress", "rule": "r", "status": "2xx", "grpc_status": "UNAVAILABLE", "result": "failure",
            "count": 1,
        });
        assert!(json!(stats.requests).as_array().unwrap().contains(&unavailable));
    }

    #[test]
    fn stats_cover_the_window() {
        let mut model = Model::default();
        model.track(["p"].into_iter(), 100);
        (1..=119).for_each(|n| model.count(&request("allow", "/", n * 1001), 100));
        model.count(&request("deny", "/", 1), 100);
        let stats = model.stats("p", 1000);
        assert_eq!((stats.outbound_per_s, stats.inbound_per_s, stats.denied), (2.0, 0.0, 1));
        assert_eq!((stats.p50_us, stats.p99_us), (Some(60_000), Some(110_000)));

        model.track(["p"].into_iter(), 100 + WINDOW_SECS);
        assert!(model.traffic["p"].is_empty());
    }
}
