//! Counts of allowed HTTP requests, with the labels of the metric `nova_requests_total`.

use std::collections::BTreeMap;

use nova_audit::{Direction, GrpcStatus, NetworkRecord, RequestResult, StatusClass};
use serde::{Serialize, Serializer};

/// Request counts, which serialize as a list.
#[derive(Default)]
pub(super) struct RequestCounts(BTreeMap<RequestLabels, u64>);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct RequestLabels {
    direction: &'static str,
    rule: String,
    status: Option<&'static str>,
    grpc_status: Option<&'static str>,
    result: RequestResult,
}

#[derive(Serialize)]
struct ListedCount<'a> {
    #[serde(flatten)]
    labels: &'a RequestLabels,
    count: u64,
}

impl RequestCounts {
    /// Counts `record` as `count` requests, if it has a result.
    pub(super) fn add(&mut self, record: &NetworkRecord, count: u64) {
        let Some(result) = record.request_result() else { return };
        let Some(direction) = record.direction.known() else { return };

        let labels = RequestLabels {
            direction: direction.as_str(),
            rule: record.rule.clone(),
            status: record.status.map(|status| StatusClass::of(status).as_str()),
            grpc_status: record.grpc_status.map(|code| GrpcStatus::from_code(code).as_str()),
            result,
        };
        *self.0.entry(labels).or_default() += count;
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for (labels, count) in &other.0 {
            *self.0.entry(labels.clone()).or_default() += count;
        }
    }

    /// Returns the success rate, or `None` if no request succeeded or failed.
    pub(super) fn success_percent(&self, direction: Direction) -> Option<f64> {
        let successes = self.count(direction, RequestResult::Success);
        let total = successes + self.count(direction, RequestResult::Failure);
        if total == 0 { None } else { Some(100.0 * successes as f64 / total as f64) }
    }

    pub(super) fn has_failures(&self) -> bool {
        self.0.keys().any(|labels| labels.result == RequestResult::Failure)
    }

    fn count(&self, direction: Direction, result: RequestResult) -> u64 {
        let in_direction = self.0.iter().filter(|(labels, _)| labels.direction == direction.as_str());
        in_direction.filter(|(labels, _)| labels.result == result).map(|(_, count)| count).sum()
    }
}

impl Serialize for RequestCounts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|(labels, count)| ListedCount { labels, count: *count }))
    }
}
