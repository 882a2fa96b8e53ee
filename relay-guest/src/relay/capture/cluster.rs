//! Caches the supervisor's responses about cluster names and addresses. Sans-io.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};

/// Lifetime of an entry in seconds, which is also the default of CoreDNS's `kubernetes` plugin.
pub(super) const CLUSTER_TTL: u32 = 5;
/// Lifetime of NXDOMAIN in seconds. The members of a starting cluster poll for each other's names.
const MISSING_TTL: u32 = 1;
/// Maximum number of entries. Further responses are not cached until some expire.
const MAX_ENTRIES: usize = 512;

/// The supervisor's response to an A or PTR query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ClusterAnswer {
    Found(Vec<RData>),
    /// A cluster name that does not exist.
    Missing,
    /// Not a cluster name, so the relay answers.
    Outside,
}

impl ClusterAnswer {
    /// Returns `None` if `response` is malformed or reports a failure.
    pub(super) fn parse(response: &[u8], question: &Query) -> Option<Self> {
        let response = Message::from_vec(response).ok()?;
        let records = response.answers.into_iter().map(|record| record.data);
        let records: Vec<_> = records.filter(|data| data.record_type() == question.query_type).collect();

        match response.metadata.response_code {
            ResponseCode::NoError if records.is_empty() => Some(Self::Outside),
            ResponseCode::NoError => Some(Self::Found(records)),
            ResponseCode::NXDomain => Some(Self::Missing),
            _ => None,
        }
    }
}

/// Recent answers, each with its expiry time.
#[derive(Debug, Default)]
pub(super) struct ClusterCache(HashMap<(Name, RecordType), (ClusterAnswer, Instant)>);

impl ClusterCache {
    /// Returns the answer to `question` and its remaining TTL in seconds.
    pub(super) fn get(&self, question: &Query, now: Instant) -> Option<(ClusterAnswer, u32)> {
        let (answer, expiry) = self.0.get(&key(question)).filter(|(_, expiry)| now < *expiry)?;
        let ttl = u32::try_from(expiry.duration_since(now).as_secs()).ok()?;
        Some((answer.clone(), ttl))
    }

    pub(super) fn insert(&mut self, question: &Query, answer: ClusterAnswer, now: Instant) {
        self.0.retain(|_, (_, expiry)| now < *expiry);
        if self.0.len() >= MAX_ENTRIES {
            return;
        }

        let ttl = if answer == ClusterAnswer::Missing { MISSING_TTL } else { CLUSTER_TTL };
        self.0.insert(key(question), (answer, now + Duration::from_secs(ttl.into())));
    }
}

fn key(question: &Query) -> (Name, RecordType) {
    (question.name.to_lowercase(), question.query_type)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn question(index: usize) -> Query {
        Query::query(Name::from_ascii(format!("host-{index}.")).unwrap(), RecordType::A)
    }

    #[test]
    fn missing_names_expire_first() {
        let mut cache = ClusterCache::default();
        let start = Instant::now();
        cache.insert(&question(0), ClusterAnswer::Missing, start);
        cache.insert(&question(1), ClusterAnswer::Outside, start);

        let ttl = |index, second| Some(cache.get(&question(index), start + Duration::from_secs(second))?.1);
        assert_eq!([ttl(0, 0), ttl(0, 1)], [Some(1), None]);
        assert_eq!([ttl(1, 1), ttl(1, 5)], [Some(4), None]);
    }

    #[test]
    fn bounds_entries() {
        let mut cache = ClusterCache::default();
        let start = Instant::now();
        for index in 0..=MAX_ENTRIES {
            cache.insert(&question(index), ClusterAnswer::Outside, start);
        }
        assert_eq!(cache.0.len(), MAX_ENTRIES);

        cache.insert(&question(0), ClusterAnswer::Outside, start + Duration::from_secs(5));
        assert_eq!(cache.0.len(), 1);
    }
}
