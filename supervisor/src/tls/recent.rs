//! The last few chains that each data-plane thread has verified.
//!
//! [`identify`] is pure, so its answer can be kept: the handshake's check is then not repeated when the identity is asked for
//! right after it, nor when the same peer connects again. Per thread, hence without a lock. Only positive answers are kept,
//! so that strangers can push nothing out.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use aws_lc_rs::digest;
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::identity::{IdentifyError, PeerIdentity, TrustBundles, CertUsage, identify};

/// Peers that are in their handshake or come back, per thread; a linear search of this many hashes is far below 1 us.
const CAPACITY: usize = 64;
/// How long the end of an intermediate's or a root's validity may go unseen. The leaf's own end is looked at each time.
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

/// [`identify`], with an answer from memory if the very same question was answered a moment ago.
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
            entry.chain_hash == chain_hash && entry.usage == usage && Arc::ptr_eq(&entry.bundles, bundles) && is_fresh(entry, now)
        };
        cache.iter().rev().find(is_match).map(|entry| entry.peer.clone())
    });
    if let Some(peer) = cached {
        return Ok(peer);
    }
    let peer = identify(leaf, intermediates, bundles, usage, now)?;
    insert(CacheEntry { chain_hash, usage, bundles: Arc::clone(bundles), verified_at: now.as_secs(), peer: peer.clone() }, now);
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

/// A clock that went back makes an entry stale, too.
fn is_fresh(entry: &CacheEntry, now: UnixTime) -> bool {
    let age = now.as_secs().checked_sub(entry.verified_at);
    let leaf_valid = UNIX_EPOCH + Duration::from_secs(now.as_secs()) < entry.peer.not_after;
    leaf_valid && age.is_some_and(|age| age <= TTL_SECS)
}

/// Hashes every certificate. The lengths keep two different chains from having the same input.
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
