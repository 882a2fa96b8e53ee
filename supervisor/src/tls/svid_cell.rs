//! An endpoint's current SVID, resolved on every handshake and replaced on rotation.

use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwapOption;
use nova_identity::Svid;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::validity::OwnValidity;

/// Holds one endpoint's SVID, if it has one.
#[derive(Debug, Default)]
pub struct SvidCell {
    svid: ArcSwapOption<Svid>,
    /// Describes the last SVID, after its key is gone too.
    last: ArcSwapOption<OwnValidity>,
}

impl SvidCell {
    /// Creates an empty cell. Handshakes fail until an SVID is stored.
    pub fn empty() -> Arc<Self> {
        Arc::default()
    }

    /// Stores the SVID for future handshakes. Open connections are unaffected.
    pub fn replace(&self, svid: Svid) {
        self.last.store(Some(Arc::new(OwnValidity::new(&svid))));
        self.svid.store(Some(Arc::new(svid)));
    }

    /// Removes the SVID, so that subsequent handshakes fail.
    pub fn clear(&self) {
        self.svid.store(None);
    }

    /// Returns the current SVID, or `None` if it is absent or expired.
    pub fn current(&self) -> Option<Arc<Svid>> {
        self.svid.load_full().filter(|svid| !svid.is_expired(SystemTime::now()))
    }

    /// Returns the seconds until the SVID expires (0 if it already has), or `None` if there is none.
    pub(crate) fn ttl_secs(&self, now: SystemTime) -> Option<u64> {
        let svid = self.svid.load();
        svid.as_ref().map(|svid| svid.not_after.duration_since(now).unwrap_or_default().as_secs())
    }

    /// Returns the chain and key for a handshake, or `None` if the SVID is absent or expired.
    pub(super) fn key(&self) -> Option<Arc<CertifiedKey>> {
        let key = self.current().map(|svid| Arc::clone(&svid.certified_key));
        if key.is_none()
            && let Some(last) = &*self.last.load()
        {
            last.note_if_expired();
        }
        key
    }
}

impl ResolvesServerCert for SvidCell {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.key()
    }
}

impl ResolvesClientCert for SvidCell {
    fn resolve(&self, _root_hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.key()
    }

    fn has_certs(&self) -> bool {
        self.current().is_some()
    }
}
