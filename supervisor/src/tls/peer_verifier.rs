//! Who may call: the client certificate verifier of every mtls port, and the peer's identity after the handshake.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, ServerConnection, SignatureScheme};

use super::failure::to_rustls;
use super::recent::identify_cached;
use super::{HandshakeError, PeerIdentity, TrustCell, provider};
use crate::identity::CertUsage;

/// Accepts exactly the clients that [`identify`](crate::identity::identify) can name, by the bundles in force at that moment.
#[derive(Debug)]
pub struct PeerVerifier {
    trust: Arc<TrustCell>,
    grace: Duration,
}

/// How long a connection may go on after its peer's certificate has ended, unless the configuration says otherwise.
pub const DEFAULT_PEER_GRACE: Duration = Duration::from_secs(60);

impl PeerVerifier {
    /// A verifier that follows `trust`.
    #[must_use]
    pub fn new(trust: Arc<TrustCell>) -> Arc<Self> {
        Self::with_grace(trust, DEFAULT_PEER_GRACE)
    }

    /// The same, where a connection may go on for `grace` after its peer's certificate has ended.
    #[must_use]
    pub fn with_grace(trust: Arc<TrustCell>, grace: Duration) -> Arc<Self> {
        Arc::new(Self { trust, grace })
    }

    /// How long a connection may go on after its peer's certificate has ended.
    #[must_use]
    pub fn grace(&self) -> Duration {
        self.grace
    }

    /// Whether the bundles in force still give the client `peer` the same identity, whatever the clock says of its certificate.
    ///
    /// # Errors
    /// Why it has no identity any more, or another one.
    pub fn reverify(&self, peer: &PeerIdentity) -> Result<(), HandshakeError> {
        self.trust.reverify(peer, CertUsage::Client)
    }

    /// The bundles it follows.
    #[must_use]
    pub fn trust(&self) -> &Arc<TrustCell> {
        &self.trust
    }

    fn identify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<PeerIdentity, crate::identity::IdentifyError> {
        identify_cached(leaf, intermediates, &self.trust.load_full(), CertUsage::Client, now)
    }
}

/// The client's identity after a finished handshake, by the same function that the handshake used.
///
/// # Errors
/// When the handshake is not finished, or the roots have changed and no longer vouch for the client.
pub fn peer_identity(connection: &ServerConnection, verifier: &PeerVerifier) -> Result<PeerIdentity, HandshakeError> {
    if connection.is_handshaking() {
        return Err(HandshakeError::Protocol);
    }
    let chain = connection.peer_certificates().unwrap_or_default();
    let (leaf, intermediates) = chain.split_first().ok_or(HandshakeError::NoClientCert)?;
    verifier.identify(leaf, intermediates, UnixTime::now()).map_err(|error| HandshakeError::from(&error))
}

impl ClientCertVerifier for PeerVerifier {
    /// No hints: they would tell strangers whom we do business with, and could not follow a change of the roots.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.identify(leaf, intermediates, now).map_err(to_rustls)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signature, &provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signature, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
