//! Leaf certificates for intercepting an app's outbound TLS, issued on demand and cached per endpoint and host name.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use nova_identity::{IdentityError, PodCa};
use rustls::ServerConfig;
use rustls::sign::SingleCertAndKey;

use super::server::{ClientAuth, TlsVersions, port_config};

/// Maximum cached leaves per endpoint and thread. When full, the one that expires first is evicted.
const MAX_LEAVES: usize = 128;

/// One data-plane thread's cache of interception certificates.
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
    /// Returns a server configuration that presents a certificate for `host`, issued by `ca`.
    ///
    /// It supports TLS 1.2 and 1.3 without resumption. `alpn` is not part of the cache key and must be the same in
    /// every call.
    ///
    /// # Errors
    /// Fails if the CA does not cover `host`, or if issuing the certificate fails.
    pub fn config(
        &self,
        ca: &Arc<PodCa>,
        host: &str,
        alpn: &[&[u8]],
        now: SystemTime,
    ) -> Result<Arc<ServerConfig>, IdentityError> {
        let mut endpoints = self.endpoints.borrow_mut();
        if !endpoints.contains_key(&key(ca)) {
            endpoints.retain(|_, endpoint| endpoint.ca.strong_count() > 0);
        }

        // The cached `Weak` keeps the allocation alive, so no other CA can reuse this address.
        let new = || EndpointLeaves { ca: Arc::downgrade(ca), leaves: HashMap::new() };
        let leaves = &mut endpoints.entry(key(ca)).or_insert_with(new).leaves;

        // A leaf issued while the clock was ahead may not be valid yet.
        if let Some(leaf) = leaves.get(host).filter(|leaf| (leaf.issued_at..leaf.renew_after).contains(&now)) {
            return Ok(Arc::clone(&leaf.config));
        }

        let leaf = ca.issue(host, now)?;
        let certificate = Arc::new(SingleCertAndKey::from(leaf.certified_key));
        let config = port_config(certificate, ClientAuth::Anonymous, TlsVersions::Tls12And13, alpn)
            .map_err(|_| IdentityError::Crypto { operation: "configure TLS" })?;

        if leaves.len() >= MAX_LEAVES {
            evict_oldest(leaves);
        }

        let cached = CachedLeaf { config: Arc::clone(&config), issued_at: now, renew_after: leaf.renew_after };
        leaves.insert(host.to_owned(), cached);
        Ok(config)
    }
}

fn key(ca: &Arc<PodCa>) -> usize {
    Arc::as_ptr(ca) as usize
}

/// Evicts the leaf that expires first. All leaves have the same lifetime, so it is also the oldest.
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

    use nova_identity::PodCaIssuer;

    use super::*;

    fn ca(name: &str) -> Arc<PodCa> {
        let names = BTreeSet::from([name.to_owned()]);
        Arc::new(PodCaIssuer::self_signed(Duration::from_secs(3600)).create_ca("x", &names, SystemTime::now()).unwrap())
    }

    #[test]
    fn caches_per_endpoint_and_host() {
        let cache = LeafCache::default();
        let one = ca("*.test");
        let other = ca("*.test");
        let first = cache.config(&one, "a.test", &[], SystemTime::now()).unwrap();
        assert!(Arc::ptr_eq(&first, &cache.config(&one, "a.test", &[], SystemTime::now()).unwrap()));
        assert!(!Arc::ptr_eq(&first, &cache.config(&one, "b.test", &[], SystemTime::now()).unwrap()));
        assert!(!Arc::ptr_eq(&first, &cache.config(&other, "a.test", &[], SystemTime::now()).unwrap()));
        assert!(cache.config(&one, "a.other", &[], SystemTime::now()).is_err());
    }

    #[test]
    fn reissues_leaf_after_clock_goes_back() {
        let cache = LeafCache::default();
        let ca = ca("*.test");
        let first = cache.config(&ca, "a.test", &[], SystemTime::now()).unwrap();

        for leaf in cache.endpoints.borrow_mut().values_mut().flat_map(|endpoint| endpoint.leaves.values_mut()) {
            leaf.issued_at += Duration::from_secs(8 * 86_400);
            leaf.renew_after += Duration::from_secs(8 * 86_400);
        }

        assert!(!Arc::ptr_eq(&first, &cache.config(&ca, "a.test", &[], SystemTime::now()).unwrap()));
    }

    #[test]
    fn bounds_cache_size() {
        let cache = LeafCache::default();
        let one = ca("*.test");
        let other = ca("*.test");
        let other_config = cache.config(&other, "a.test", &[], SystemTime::now()).unwrap();

        for number in 0..2 * MAX_LEAVES {
            cache.config(&one, &format!("n{number}.test"), &[], SystemTime::now()).unwrap();
        }

        assert!(cache.endpoints.borrow().values().all(|endpoint| endpoint.leaves.len() <= MAX_LEAVES));
        let cached = cache.config(&other, "a.test", &[], SystemTime::now()).unwrap();
        assert!(Arc::ptr_eq(&other_config, &cached), "another endpoint's leaf should not be evicted");

        drop(one);
        cache.config(&ca("*.test"), "a.test", &[], SystemTime::now()).unwrap();
        assert!(cache.endpoints.borrow().len() <= 2, "a dropped CA's leaves should be removed");
    }
}
