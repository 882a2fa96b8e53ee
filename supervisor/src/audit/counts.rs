//! Traffic metrics, updated when a record completes even if it is not written to the log.

use std::fmt::Display;
use std::ops::AddAssign;

use nova_daemon::metrics::{MetricsSnapshot, WorkloadCounters};
use nova_engine::input::Direction;

use super::event::{AuditEvent, RecordKind, Verdict};
use crate::limits::memory;
use crate::reason::Reason;

/// Per-workload counters of completed records.
#[derive(Default)]
pub(super) struct TrafficCounters(WorkloadCounters<CounterKey, Totals>);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct CounterKey {
    kind: RecordKind,
    direction: Direction,
    verdict: Verdict,
    reason: Reason,
}

#[derive(Clone, Copy, Default)]
struct Totals {
    records: u64,
    bytes_in: u64,
    bytes_out: u64,
}

impl AddAssign for Totals {
    fn add_assign(&mut self, other: Self) {
        self.records += other.records;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
    }
}

impl TrafficCounters {
    pub(super) fn count(&self, event: &AuditEvent) {
        let key =
            CounterKey { kind: event.kind, direction: event.direction, verdict: event.verdict, reason: event.reason };
        let totals = Totals { records: 1, bytes_in: event.bytes_in, bytes_out: event.bytes_out };
        // The counters' memory belongs to the thread, not to the connection.
        memory::uncharged(|| self.0.add(event.endpoint.workload.id.as_str(), key, totals));
    }

    /// Adds the counters of the workloads for which `is_known` holds to `snapshot`.
    pub(super) fn measure(&self, snapshot: &mut MetricsSnapshot, is_known: impl Fn(&str) -> bool) {
        for (workload, counts) in self.0.sum(is_known) {
            for (key, totals) in &counts {
                let Some((name, help)) = metric_family(key.kind) else { continue };
                let (direction, verdict, reason) = (key.direction.as_str(), key.verdict.as_str(), key.reason.as_str());
                let labels: [(&str, &dyn Display); 4] =
                    [("workload", &workload), ("direction", &direction), ("verdict", &verdict), ("reason", &reason)];
                snapshot.counter(name, help, &labels, totals.records);
            }
            for direction in [Direction::Ingress, Direction::Egress] {
                let mut combined = Totals::default();
                counts.iter().filter(|(key, _)| key.direction == direction).for_each(|(_, totals)| combined += *totals);
                let labels: [(&str, &dyn Display); 2] = [("workload", &workload), ("direction", &direction.as_str())];
                snapshot.counter(
                    "nova_bytes_from_callers_total",
                    "Payload bytes received from callers.",
                    &labels,
                    combined.bytes_in,
                );
                snapshot.counter(
                    "nova_bytes_to_callers_total",
                    "Payload bytes sent to callers.",
                    &labels,
                    combined.bytes_out,
                );
            }
        }
    }
}

fn metric_family(kind: RecordKind) -> Option<(&'static str, &'static str)> {
    match kind {
        RecordKind::Connection => Some(("nova_connections_total", "Completed connections.")),
        RecordKind::Request => Some(("nova_requests_total", "Completed HTTP requests and pings.")),
        RecordKind::Close => Some(("nova_streams_total", "Completed byte streams.")),
        // These records do not complete anything that this process served.
        RecordKind::Open | RecordKind::Lost | RecordKind::Summary => None,
    }
}
