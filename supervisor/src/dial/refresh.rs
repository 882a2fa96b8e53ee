//! Refreshes an endpoint's DNS cache, and serves stale answers while DNS is unavailable (RFC 8767).

use std::sync::Arc;
use std::time::Duration;

use crate::limits::dns_cache::{DnsCache, ResolvedName};
use crate::net::dns::{AddressFamilies, LookupError, WorkloadResolver};

/// How long a dial waits for DNS before it uses a stale answer: the client response timer of RFC 8767.
const STALE_ANSWER_DELAY: Duration = Duration::from_millis(500);

/// Queries DNS for `name` and caches the answer. Returns the previous answer if the servers fail or are slow.
pub(super) async fn refresh(
    resolver: &WorkloadResolver,
    cache: &Arc<DnsCache>,
    name: &str,
    families: AddressFamilies,
) -> Result<ResolvedName, LookupError> {
    let lookup = query(resolver.clone(), Arc::clone(cache), name.to_owned(), families);
    if !cache.has_stale(name) {
        return lookup.await;
    }

    // The task outlives the wait, so that a slow server's answer still replaces the stale one. The resolver's timeout
    // and the endpoint's lookup rate bound these tasks.
    let result = tokio::time::timeout(STALE_ANSWER_DELAY, tokio::task::spawn_local(lookup)).await;
    match result.ok().and_then(Result::ok).unwrap_or(Err(LookupError::TimedOut)) {
        Err(error @ (LookupError::TimedOut | LookupError::ServerFailed)) => {
            tracing::debug!(name, error = error.as_str(), "DNS is unavailable; using the previous answer");
            cache.serve_stale(name).ok_or(error)
        }
        result => result,
    }
}

async fn query(
    resolver: WorkloadResolver,
    cache: Arc<DnsCache>,
    name: String,
    families: AddressFamilies,
) -> Result<ResolvedName, LookupError> {
    let answer = resolver.lookup(&name, families).await;
    if matches!(answer, Err(LookupError::NoName | LookupError::NoAddress)) {
        cache.remove(&name);
    }

    let answer = answer?;
    let canonical = answer.canonical.filter(|canonical| !canonical.eq_ignore_ascii_case(&name)).map(Arc::from);
    let found = ResolvedName { addresses: answer.addresses.into(), canonical };
    cache.insert(&name, &found, answer.ttl);
    Ok(found)
}
