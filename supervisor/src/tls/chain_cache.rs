//! A per-thread, lock-free cache of recently verified certificate chains.
//!
//! [`identify`] is pure, so caching its result avoids verifying a chain again right after the handshake or when the
//! peer reconnects. Only successes are cached, so untrusted peers cannot evict entries.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use aws_lc_rs::digest;
use nova_identity::{CertUsage, IdentifyError, PeerIdentity, TrustBundles, identify};
use rustls::pki_types::{CertificateDer, UnixTime};

/// Entries per thread. A linear search of this many hashes takes well under 1 µs.
const CAPACITY: usize = 64;
/// Bounds how long an intermediate's or root's expiry can go unnoticed. The leaf's expiry is checked on every hit.
const TTL_SECS: u64 = 30;

struct CacheEntry {
    chain_hash: [u8; 32],
    usage: CertUsage,
    bundles: Arc<TrustBundles>,
    verified_at: u64,
    peer: PeerIdentity,
}

thread_local! {
    static CACHE: RefCell<VecDeque<CacheEntry>> = const { RefCell::new(VecDeque::new()) };
}

/// Like [`identify`], but reuses a recent result for identical inputs.
pub(super) fn identify_cached(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    bundles: &Arc<TrustBundles>,
    usage: CertUsage,
    now: UnixTime,
) -> Result<PeerIdentity, IdentifyError> {
    let chain_hash = hash_chain(leaf, intermediates);
    let cached = CACHE.with_borrow(|cache| {
        let is_match = |entry: &&CacheEntry| {
            entry.chain_hash == chain_hash
                && entry.usage == usage
                && Arc::ptr_eq(&entry.bundles, bundles)
                && is_fresh(entry, now)
        };
        cache.iter().rev().find(is_match).map(|entry| entry.peer.clone())
    });

    if let Some(peer) = cached {
        return Ok(peer);
    }

    let peer = identify(leaf, intermediates, bundles, usage, now)?;
    let bundles = Arc::clone(bundles);
    let verified_at = now.as_secs();
    insert(CacheEntry { chain_hash, usage, bundles, verified_at, peer: peer.clone() }, now);
    Ok(peer)
}

fn insert(new_entry: CacheEntry, now: UnixTime) {
    CACHE.with_borrow_mut(|cache| {
        // Stale entries would keep old bundles in memory.
        cache.retain(|entry| is_fresh(entry, now));
        if cache.len() >= CAPACITY {
            cache.pop_front();
        }
        cache.push_back(new_entry);
    });
}

/// Returns whether an entry is still usable. It is also stale if the clock has gone backwards.
fn is_fresh(entry: &CacheEntry, now: UnixTime) -> bool {
    let age = now.as_secs().checked_sub(entry.verified_at);
    let leaf_valid = UNIX_EPOCH + Duration::from_secs(now.as_secs()) < entry.peer.not_after;
    leaf_valid && age.is_some_and(|age| age <= TTL_SECS)
}

/// Hashes a certificate chain. The length prefixes make the encoding unambiguous.
fn hash_chain(leaf: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> [u8; 32] {
    let mut context = digest::Context::new(&digest::SHA256);
    for der in std::iter::once(leaf).chain(intermediates) {
        context.update(&(der.len() as u64).to_be_bytes());
        context.update(der);
    }

    let mut out = [0; 32];
    out.copy_from_slice(context.finish().as_ref());
    out
}
