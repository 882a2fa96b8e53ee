//! X.509-SVIDs: a workload's certificate chain, signing key and renewal time.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_proto::ids::SpiffeId;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, UnixTime};
use rustls::sign::CertifiedKey;

use crate::leaf::{Leaf, LeafError};
use crate::locked_key::LockedKey;
use crate::peer::{CertUsage, verify_against};
use crate::pem::pem_error;
use crate::{IdentityError, RootSet};

/// An X.509-SVID and its private key. The `Debug` output omits the key.
#[derive(Clone)]
pub struct Svid {
    pub spiffe_id: SpiffeId,
    pub certified_key: Arc<CertifiedKey>,
    /// End of the leaf's validity period.
    pub not_after: SystemTime,
    /// Length of the leaf's validity period.
    pub lifetime: Duration,
    /// Whether the key's memory is locked against swapping.
    pub is_locked: bool,
    /// When an issuing source should renew the SVID: halfway between loading and expiry.
    pub renew_after: SystemTime,
    /// The leaf's serial number in hex. Part of the connection pool key.
    pub serial: String,
}

impl Svid {
    /// Loads a chain (leaf first) and its PKCS#8 key, applying the checks that a peer would.
    ///
    /// The caller is responsible for zeroizing `key`.
    ///
    /// # Errors
    /// Fails if the leaf is not an SVID for `expected`, the chain does not verify against `roots`, or the key does not
    /// match.
    pub fn load(
        origin: &str,
        chain: Vec<CertificateDer<'static>>,
        key: &[u8],
        expected: &SpiffeId,
        roots: &RootSet,
    ) -> Result<Self, IdentityError> {
        let (spiffe_id, leaf) = check_chain(origin, &chain, expected, roots)?;
        let mismatch = |reason: String| IdentityError::KeyMismatch { origin: origin.to_owned(), reason };
        let key = LockedKey::new(&PrivatePkcs8KeyDer::from(key).into()).map_err(|error| mismatch(error.to_string()))?;
        let is_locked = key.is_locked();
        let certified_key = CertifiedKey::new(chain, Arc::new(key));
        certified_key.keys_match().map_err(|error| mismatch(error.to_string()))?;

        Ok(Self {
            spiffe_id,
            certified_key: Arc::new(certified_key),
            renew_after: midpoint(SystemTime::now(), leaf.not_after),
            not_after: leaf.not_after,
            lifetime: leaf.not_after.duration_since(leaf.not_before).unwrap_or_default(),
            is_locked,
            serial: leaf.serial,
        })
    }

    /// Returns whether the SVID has expired at `now`.
    #[inline]
    pub fn is_expired(&self, now: SystemTime) -> bool {
        now >= self.not_after
    }
}

impl fmt::Debug for Svid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Svid")
            .field("spiffe_id", &self.spiffe_id.as_str())
            .field("serial", &self.serial)
            .field("not_after", &self.not_after)
            .finish_non_exhaustive()
    }
}

fn check_chain(
    origin: &str,
    chain: &[CertificateDer<'static>],
    expected: &SpiffeId,
    roots: &RootSet,
) -> Result<(SpiffeId, Leaf), IdentityError> {
    let first = chain.first().ok_or_else(|| pem_error(origin, "certificate", "the chain is empty"))?;
    let not_an_svid = |source| IdentityError::NotAnSvid { origin: origin.to_owned(), source };
    let leaf = Leaf::parse(first).map_err(not_an_svid)?;
    let found = leaf.spiffe_id.clone().ok_or_else(|| not_an_svid(LeafError::UriNames(0)))?;
    if found != *expected {
        return Err(IdentityError::WrongIdentity { origin: origin.to_owned(), found, expected: expected.clone() });
    }

    // The SVID is used as both a server and a client certificate.
    for usage in [CertUsage::Server, CertUsage::Client] {
        verify_against(roots, chain, expected, usage, UnixTime::now())
            .map_err(|source| IdentityError::Unverifiable { origin: origin.to_owned(), source })?;
    }

    Ok((found, leaf))
}

fn midpoint(now: SystemTime, end: SystemTime) -> SystemTime {
    now + end.duration_since(now).unwrap_or_default() / 2
}
