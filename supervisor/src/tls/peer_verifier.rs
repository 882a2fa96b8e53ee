//! Client certificate verification for `mtls` ports, and access to the peer's identity after the handshake.

use std::sync::Arc;
use std::time::Duration;

use nova_identity::{CertUsage, IdentifyError};
use rustls::crypto::verify_tls12_signature;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DistinguishedName, Error, ServerConnection};

use super::chain_cache::identify_cached;
use super::failure::to_rustls;
use super::{HandshakeError, PeerIdentity, TrustCell, signature_methods};

/// Accepts exactly the clients that [`identify`](nova_identity::identify) accepts under the current trust bundles.
#[derive(Debug)]
pub struct PeerVerifier {
    trust: Arc<TrustCell>,
    grace: Duration,
}

/// Default time that a connection may outlive its peer's certificate.
pub const DEFAULT_PEER_GRACE: Duration = Duration::from_secs(60);

impl PeerVerifier {
    pub fn new(trust: Arc<TrustCell>) -> Arc<Self> {
        Self::with_grace(trust, DEFAULT_PEER_GRACE)
    }

    /// Creates a verifier that lets connections outlive their peer's certificate by `grace`.
    pub fn with_grace(trust: Arc<TrustCell>, grace: Duration) -> Arc<Self> {
        Arc::new(Self { trust, grace })
    }

    /// Returns how long a connection may outlive its peer's certificate.
    pub fn grace(&self) -> Duration {
        self.grace
    }

    /// Checks that the current trust bundles still give `peer` the same identity, ignoring certificate expiry.
    pub fn reverify(&self, peer: &PeerIdentity) -> Result<(), HandshakeError> {
        self.trust.reverify(peer, CertUsage::Client)
    }

    pub fn trust(&self) -> &Arc<TrustCell> {
        &self.trust
    }

    fn identify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<PeerIdentity, IdentifyError> {
        identify_cached(leaf, intermediates, &self.trust.load_full(), CertUsage::Client, now)
    }
}

/// Returns the client's identity after the handshake, using the same verification as the handshake did.
///
/// # Errors
/// Fails if the handshake is incomplete, or if the roots have changed and no longer verify the client.
pub fn peer_identity(connection: &ServerConnection, verifier: &PeerVerifier) -> Result<PeerIdentity, HandshakeError> {
    if connection.is_handshaking() {
        return Err(HandshakeError::Protocol);
    }
    let chain = connection.peer_certificates().unwrap_or_default();
    let (leaf, intermediates) = chain.split_first().ok_or(HandshakeError::NoClientCert)?;
    verifier.identify(leaf, intermediates, UnixTime::now()).map_err(|error| HandshakeError::from(&error))
}

impl ClientCertVerifier for PeerVerifier {
    /// Sends no hints, because they would disclose the trusted CAs to unauthenticated clients and could not track root
    /// changes.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.identify(leaf, intermediates, now).map_err(|error| to_rustls(error, leaf, intermediates))?;
        Ok(ClientCertVerified::assertion())
    }

    signature_methods!(tls12: verify_tls12_signature);
}
