//! What the supervisor presents when it answers the TLS of an app in the place of a host: one leaf for each endpoint and name,
//! made when it is first asked for.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use rustls::ServerConfig;
use rustls::sign::SingleCertAndKey;

use super::server::{ClientAuth, TlsVersions, port_config};
use crate::identity::{IdentityError, PodCa};

/// Most leaves that one endpoint holds on one thread. One more pushes out the one that ends first.
const MAX_LEAVES: usize = 128;

/// The leaves of one data-plane thread.
#[derive(Default)]
pub struct LeafCache {
    endpoints: RefCell<HashMap<usize, EndpointLeaves>>,
}

struct EndpointLeaves {
    ca: Weak<PodCa>,
    leaves: HashMap<String, CachedLeaf>,
}

struct CachedLeaf {
    config: Arc<ServerConfig>,
    issued_at: SystemTime,
    renew_after: SystemTime,
}

impl LeafCache {
    /// The configuration of a server that clients who trust `ca` accept as `host`: TLS 1.3 and 1.2, no resumption.
    /// `alpn` must be the same in every call.
    ///
    /// # Errors
    /// When the CA does not cover the name, or the crypto library fails.
    pub fn config(&self, ca: &Arc<PodCa>, host: &str, alpn: &[&[u8]]) -> Result<Arc<ServerConfig>, IdentityError> {
        let now = SystemTime::now();
        let mut endpoints = self.endpoints.borrow_mut();
        if !endpoints.contains_key(&key(ca)) {
            endpoints.retain(|_, endpoint| endpoint.ca.strong_count() > 0);
        }
        // As long as the weak reference is here, no other CA can have this address.
        let new = || EndpointLeaves { ca: Arc::downgrade(ca), leaves: HashMap::new() };
        let leaves = &mut endpoints.entry(key(ca)).or_insert_with(new).leaves;
        // One that was made while the clock was ahead may not have begun.
        if let Some(leaf) = leaves.get(host).filter(|leaf| (leaf.issued_at..leaf.renew_after).contains(&now)) {
            return Ok(Arc::clone(&leaf.config));
        }
        let leaf = ca.issue(host)?;
        let certificate = Arc::new(SingleCertAndKey::from(leaf.certified_key));
        let config = port_config(certificate, ClientAuth::Anonymous, TlsVersions::Tls12And13, alpn)
            .map_err(|_| IdentityError::Crypto { operation: "configure TLS" })?;
        if leaves.len() >= MAX_LEAVES {
            evict_oldest(leaves);
        }
        leaves.insert(host.to_owned(), CachedLeaf { config: Arc::clone(&config), issued_at: now, renew_after: leaf.renew_after });
        Ok(config)
    }
}

fn key(ca: &Arc<PodCa>) -> usize {
    Arc::as_ptr(ca) as usize
}

/// All leaves live equally long, so the first to end is the oldest.
fn evict_oldest(leaves: &mut HashMap<String, CachedLeaf>) {
    let oldest = leaves.iter().min_by_key(|(_, leaf)| leaf.renew_after).map(|(host, _)| host.clone());
    if let Some(host) = oldest {
        leaves.remove(&host);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;
    use crate::identity::PodCaIssuer;

    fn ca(name: &str) -> Arc<PodCa> {
        let names = BTreeSet::from([name.to_owned()]);
        Arc::new(PodCaIssuer::self_signed(Duration::from_secs(3600)).create_ca("x", &names, SystemTime::now()).expect("made"))
    }

    #[test]
    fn caches_per_endpoint_and_host() {
        let (cache, one, other) = (LeafCache::default(), ca("*.test"), ca("*.test"));
        let first = cache.config(&one, "a.test", &[]).expect("a leaf");
        assert!(Arc::ptr_eq(&first, &cache.config(&one, "a.test", &[]).expect("a leaf")));
        assert!(!Arc::ptr_eq(&first, &cache.config(&one, "b.test", &[]).expect("a leaf")));
        assert!(!Arc::ptr_eq(&first, &cache.config(&other, "a.test", &[]).expect("a leaf")));
        assert!(cache.config(&one, "a.other", &[]).is_err());
    }

    #[test]
    fn reissues_leaf_after_clock_goes_back() {
        let (cache, ca) = (LeafCache::default(), ca("*.test"));
        let first = cache.config(&ca, "a.test", &[]).expect("a leaf");
        for leaf in cache.endpoints.borrow_mut().values_mut().flat_map(|endpoint| endpoint.leaves.values_mut()) {
            leaf.issued_at += Duration::from_secs(8 * 86_400);
            leaf.renew_after += Duration::from_secs(8 * 86_400);
        }
        assert!(!Arc::ptr_eq(&first, &cache.config(&ca, "a.test", &[]).expect("a leaf")));
    }

    #[test]
    fn bounds_cache_size() {
        let (cache, one, other) = (LeafCache::default(), ca("*.test"), ca("*.test"));
        let other_config = cache.config(&other, "a.test", &[]).expect("a leaf");
        for number in 0..2 * MAX_LEAVES {
            cache.config(&one, &format!("n{number}.test"), &[]).expect("a leaf");
        }
        assert!(cache.endpoints.borrow().values().all(|endpoint| endpoint.leaves.len() <= MAX_LEAVES));
        assert!(Arc::ptr_eq(&other_config, &cache.config(&other, "a.test", &[]).expect("a leaf")), "another endpoint's stays");
        drop(one);
        cache.config(&ca("*.test"), "a.test", &[]).expect("a leaf");
        assert!(cache.endpoints.borrow().len() <= 2, "a CA that is gone takes its leaves along");
    }
}
