//! A per-endpoint DNS cache and lookup rate limit.
//!
//! Each endpoint has its own so that it cannot exhaust another's. All threads share it under one lock, taken once per
//! dial.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nova_daemon::token_bucket::TokenBucket;
use tokio::sync::Notify;

use crate::sync::lock;

/// Maximum cached names. When full, the entry that expires first is evicted.
const MAX_ENTRIES: usize = 256;
/// Upper bound on TTLs, so that address changes are picked up within this time.
const MAX_TTL: Duration = Duration::from_mins(5);
/// How long after its TTL an answer may be served while DNS is unavailable (RFC 8767).
const MAX_STALE: Duration = Duration::from_mins(5);
/// How long a stale answer is served before DNS is tried again: the failure recheck timer of RFC 8767.
const STALE_RECHECK: Duration = Duration::from_secs(5);
/// Maximum time a lookup may be delayed by the rate limit.
const MAX_LOOKUP_DELAY: Duration = Duration::from_secs(20);

/// One endpoint's DNS cache.
#[derive(Default)]
pub struct DnsCache {
    entries: Mutex<HashMap<Arc<str>, CacheEntry>>,
    lookup_rate: TokenBucket,
    /// Notified whenever an entry is inserted.
    inserted: Notify,
}

/// The result of resolving a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedName {
    pub addresses: Arc<[IpAddr]>,
    /// The final CNAME target, if the name is an alias.
    pub canonical: Option<Arc<str>>,
}

struct CacheEntry {
    resolved: ResolvedName,
    inserted_at: Instant,
    expires_at: Instant,
    /// The time after which the answer is unusable even during an outage.
    stale_until: Instant,
}

impl DnsCache {
    /// Returns the cached result for `name`, unless it has expired.
    pub fn get(&self, name: &str) -> Option<ResolvedName> {
        self.get_at(name, Instant::now())
    }

    /// Caches a result for `ttl`, capped at five minutes.
    pub fn insert(&self, name: &str, resolved: &ResolvedName, ttl: Duration) {
        self.insert_at(name, resolved, ttl, Instant::now());
    }

    /// Returns whether `name` has an answer that [`Self::serve_stale`] would return.
    pub(crate) fn has_stale(&self, name: &str) -> bool {
        lock(&self.entries).get(name).is_some_and(|entry| Instant::now() < entry.stale_until)
    }

    /// Returns the last answer for `name` after a failed lookup, and treats it as fresh until the next recheck.
    pub(crate) fn serve_stale(&self, name: &str) -> Option<ResolvedName> {
        self.serve_stale_at(name, Instant::now())
    }

    /// Forgets a name that no longer resolves, so that it is never served stale.
    pub(crate) fn remove(&self, name: &str) {
        lock(&self.entries).remove(name);
    }

    pub(crate) fn clear(&self) {
        lock(&self.entries).clear();
    }

    /// Charges one lookup against `rate` per second and returns how long it must wait, or `None` if that is too long.
    pub(crate) fn charge_lookup(&self, rate: u64) -> Option<Duration> {
        self.lookup_rate.acquire_within(1, rate, MAX_LOOKUP_DELAY)
    }

    pub(crate) fn refund_lookup(&self, rate: u64) {
        self.lookup_rate.release(1, rate);
    }

    /// Waits for another dial's lookup of `name` to complete after `since`.
    ///
    /// That result is as fresh as a lookup of our own would be, so its TTL is ignored.
    pub(crate) async fn wait_for_lookup(&self, name: &str, since: Instant) -> ResolvedName {
        loop {
            let notified = self.inserted.notified();
            if let Some(entry) = lock(&self.entries).get(name).filter(|entry| entry.inserted_at >= since) {
                return entry.resolved.clone();
            }
            notified.await;
        }
    }

    fn get_at(&self, name: &str, now: Instant) -> Option<ResolvedName> {
        lock(&self.entries).get(name).filter(|entry| now < entry.expires_at).map(|entry| entry.resolved.clone())
    }

    fn serve_stale_at(&self, name: &str, now: Instant) -> Option<ResolvedName> {
        let mut entries = lock(&self.entries);
        let entry = entries.get_mut(name).filter(|entry| now < entry.stale_until)?;
        if entry.expires_at <= now {
            entry.expires_at = entry.stale_until.min(now + STALE_RECHECK);
        }
        Some(entry.resolved.clone())
    }

    fn insert_at(&self, name: &str, resolved: &ResolvedName, ttl: Duration, now: Instant) {
        let mut entries = lock(&self.entries);
        if entries.len() >= MAX_ENTRIES && !entries.contains_key(name) {
            entries.retain(|_, entry| now < entry.expires_at);
            let soonest = entries.iter().min_by_key(|(_, entry)| entry.expires_at).map(|(name, _)| Arc::clone(name));
            if let Some(soonest) = soonest
                && entries.len() >= MAX_ENTRIES
            {
                entries.remove(&soonest);
            }
        }

        let expires_at = now + ttl.min(MAX_TTL);
        // A zero TTL forbids any reuse (RFC 8767, section 7).
        let stale_until = if ttl.is_zero() { now } else { expires_at + MAX_STALE };
        let entry = CacheEntry { resolved: resolved.clone(), inserted_at: now, expires_at, stale_until };
        entries.insert(name.into(), entry);
        drop(entries);
        self.inserted.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn resolved_name() -> ResolvedName {
        ResolvedName { addresses: Arc::new(["1.1.1.1".parse().unwrap()]), canonical: None }
    }

    #[test]
    fn honors_ttl_up_to_five_minutes() {
        let cache = DnsCache::default();
        let now = Instant::now();
        cache.insert_at("none.test", &resolved_name(), Duration::ZERO, now);
        cache.insert_at("short.test", &resolved_name(), SECOND, now);
        cache.insert_at("long.test", &resolved_name(), SECOND * 86_400, now);
        let is_cached = |name, after| cache.get_at(name, now + after).is_some();
        assert!(!is_cached("none.test", Duration::ZERO), "a zero TTL should not be cached");
        assert!(is_cached("short.test", SECOND / 2) && !is_cached("short.test", SECOND));
        assert!(is_cached("long.test", SECOND * 299) && !is_cached("long.test", SECOND * 300));
    }

    #[test]
    fn bounds_age_of_stale_answer() {
        let cache = DnsCache::default();
        let now = Instant::now();
        cache.insert_at("none.test", &resolved_name(), Duration::ZERO, now);
        assert_eq!(cache.serve_stale_at("none.test", now), None);

        cache.insert_at("a.test", &resolved_name(), SECOND, now);
        let is_cached = |seconds| cache.get_at("a.test", now + SECOND * seconds).is_some();
        let serves_stale = |seconds| cache.serve_stale_at("a.test", now + SECOND * seconds).is_some();
        assert!(!is_cached(2) && serves_stale(2));
        assert!(is_cached(6) && !is_cached(7), "DNS is tried again after five seconds");
        assert!(serves_stale(300), "serving a stale answer must not renew its age");
        assert!(!is_cached(301) && !serves_stale(301));
    }

    #[test]
    fn evicts_soonest_expiring_entry() {
        let cache = DnsCache::default();
        let now = Instant::now();
        for n in 0..MAX_ENTRIES {
            let ttl = SECOND * 10 + SECOND * u32::try_from(n % 200).unwrap();
            cache.insert_at(&format!("{n}.test"), &resolved_name(), ttl, now);
        }

        cache.insert_at("one-more.test", &resolved_name(), SECOND, now);
        assert_eq!(lock(&cache.entries).len(), MAX_ENTRIES);
        assert!(cache.get_at("one-more.test", now).is_some());
        assert_eq!((0..MAX_ENTRIES).filter(|n| cache.get_at(&format!("{n}.test"), now).is_none()).count(), 1);
    }

    #[test]
    fn delays_then_denies_excess_lookups() {
        let cache = DnsCache::default();
        let start = Instant::now();
        let delays: Vec<_> = (0..300).map(|_| cache.charge_lookup(10)).collect();

        // On a slow machine, extra tokens are refilled during the loop.
        let slack = usize::try_from(start.elapsed().as_millis() / 100).unwrap();
        let immediate = delays.iter().filter(|delay| **delay == Some(Duration::ZERO)).count();
        assert!((10..=10 + slack).contains(&immediate), "{immediate}");

        // 10 per second for 20 s.
        let delayed = delays.iter().flatten().count() - 10;
        assert!((200..210 + slack).contains(&delayed), "{delayed}");
        assert!(delays.contains(&None));
    }

    #[tokio::test]
    async fn shares_zero_ttl_result_with_waiters() {
        let cache = DnsCache::default();
        let now = Instant::now();
        let mut waiting = std::pin::pin!(cache.wait_for_lookup("a.test", now));
        assert!(futures_util::poll!(waiting.as_mut()).is_pending());

        cache.insert_at("b.test", &resolved_name(), Duration::ZERO, now);
        assert!(futures_util::poll!(waiting.as_mut()).is_pending());

        cache.insert_at("a.test", &resolved_name(), Duration::ZERO, now);
        assert_eq!(waiting.await, resolved_name());

        let later = cache.wait_for_lookup("a.test", now + SECOND);
        assert!(futures_util::poll!(std::pin::pin!(later)).is_pending());
        assert!(cache.get_at("a.test", now).is_none());
    }
}
