//! Derives a peer's identity from its certificate chain. No other code path does so.
//!
//! ```text
//! check the leaf (one canonical SPIFFE ID, not a CA, keyUsage)
//!   local trust domain      must verify against the local bundle only      -> ca = None
//!   federated domain        must verify against that domain's bundle       -> ca = Some(its name in rules)
//!   other domain            must verify against an external CA             -> ca = Some(its name)
//!   no SPIFFE ID            likewise, but only a CA with name-based rules  -> ca = Some(its name)
//! ```
//!
//! A local ID signed by a partner's CA is therefore rejected, whatever the policy grants that partner.

use std::sync::Arc;
use std::time::SystemTime;

use aws_lc_rs::digest::{SHA256, digest};
use nova_proto::ids::SpiffeId;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::KeyUsage;

use crate::crl::CrlSet;
use crate::error::{IdentifyError, MAX_INTERMEDIATES};
use crate::leaf::{CertificateNames, Leaf, LeafError};
use crate::path::{PeerChain, Root, ValidationTime, VerifiedPath, most_specific};
use crate::trust::{RootSet, TrustBundles};

/// A peer's identity, taken from its verified certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The leaf's URI SAN. `None` only for an external CA that identifies peers by other names.
    pub spiffe_id: Option<SpiffeId>,
    /// The leaf's other names, if its external CA has rules that match on them.
    pub names: Option<Arc<CertificateNames>>,
    /// The name of the external or federated CA that verified the chain, or `None` for the local bundle.
    pub ca: Option<String>,
    /// SHA-256 of the leaf's DER, lower-case hex.
    pub cert_sha256: String,
    /// The leaf's validity period.
    pub not_before: SystemTime,
    pub not_after: SystemTime,
    /// The presented chain, leaf first. Retained for revalidation while the peer is connected.
    pub chain: Arc<[CertificateDer<'static>]>,
    /// The time of the initial validation. Revalidation checks validity periods as of this time.
    pub accepted: UnixTime,
}

impl PeerIdentity {
    /// Returns the peer's name for audit records: its SPIFFE ID, or a name prefixed with `dns:` or `cn:`.
    pub fn label(&self) -> String {
        let name = |names: &CertificateNames| match (names.dns.first(), &names.cn) {
            (Some(dns), _) => format!("dns:{dns}"),
            (None, Some(cn)) => format!("cn:{cn}"),
            (None, None) => String::new(),
        };
        let id = self.spiffe_id.as_ref().map(ToString::to_string);
        id.or_else(|| self.names.as_deref().map(name)).unwrap_or_default()
    }
}

/// The peer's role in the handshake, which determines the required extended key usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertUsage {
    /// Requires `clientAuth` if the certificate has an extendedKeyUsage extension.
    Client,
    /// Requires `serverAuth` if the certificate has an extendedKeyUsage extension.
    Server,
}

/// Validates a certificate chain and returns the identity in `leaf`. This is a pure function.
///
/// The TLS handshake must separately prove that the peer holds the leaf's key.
///
/// # Errors
/// Fails unless the chain yields exactly one identity and verifies against the CA responsible for it.
pub fn identify(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    bundles: &TrustBundles,
    usage: CertUsage,
    now: UnixTime,
) -> Result<PeerIdentity, IdentifyError> {
    identify_at(leaf, intermediates, bundles, usage, ValidationTime { accepted: now, now })
}

/// Revalidates a connected peer against `bundles`.
///
/// Validity periods are checked as of the original handshake, so certificates that have expired since then are still
/// accepted.
///
/// # Errors
/// Same as [`identify`]. An expiry error here means that the certificate was not part of the originally valid path.
pub fn reidentify(
    peer: &PeerIdentity,
    bundles: &TrustBundles,
    usage: CertUsage,
    now: UnixTime,
) -> Result<PeerIdentity, IdentifyError> {
    let (leaf, intermediates) = split_chain(&peer.chain)?;
    identify_at(leaf, intermediates, bundles, usage, ValidationTime { accepted: peer.accepted, now })
}

fn identify_at(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    bundles: &TrustBundles,
    usage: CertUsage,
    time: ValidationTime,
) -> Result<PeerIdentity, IdentifyError> {
    let mut parsed = Leaf::parse(leaf)?;
    let chain = build_chain(leaf, intermediates, usage, time, bundles.crls())?;
    let (ca, verified) = match &parsed.spiffe_id {
        Some(id) => verify_spiffe_id(&chain, bundles, id)?,
        None => verify_by_name(&chain, bundles, &parsed.names).map(|(ca, verified)| (Some(ca), verified))?,
    };

    // CAs put any text into a common name, so one outside their constraints is ignored if the leaf has another name.
    if !verified.permits_common_name {
        parsed.names.cn = None;
        parsed.names.subject = None;
        if parsed.spiffe_id.is_none() && parsed.names.dns.is_empty() {
            return Err(IdentifyError::Chain(webpki::Error::NameConstraintViolation));
        }
    }

    // A federated domain vouches only for its SPIFFE IDs, even if an external CA of the same name has name-based rules.
    let is_federated = parsed.spiffe_id.as_ref().is_some_and(|id| bundles.federated(id.trust_domain()).is_some());
    let uses_names = !is_federated && ca.as_deref().is_some_and(|ca| bundles.has_named_peers(ca));
    let owned = std::iter::once(leaf).chain(intermediates).map(|der| der.clone().into_owned());
    Ok(PeerIdentity {
        cert_sha256: hex::encode(digest(&SHA256, leaf)),
        not_before: parsed.not_before,
        not_after: parsed.not_after,
        spiffe_id: parsed.spiffe_id,
        names: uses_names.then(|| Arc::new(parsed.names)),
        ca,
        chain: owned.collect(),
        accepted: time.accepted,
    })
}

/// Verifies one of our own chains against `roots`, as a peer would.
pub(crate) fn verify_against(
    roots: &RootSet,
    certificates: &[CertificateDer<'_>],
    id: &SpiffeId,
    usage: CertUsage,
    now: UnixTime,
) -> Result<(), IdentifyError> {
    let (leaf, intermediates) = split_chain(certificates)?;
    let time = ValidationTime { accepted: now, now };
    let crls = CrlSet::default();
    let chain = build_chain(leaf, intermediates, usage, time, &crls)?;
    chain.verify(roots.roots()).map(drop).map_err(|error| to_identify_error(error, id.as_str()))
}

/// The trust roots for an external host.
#[derive(Debug, Clone, Copy)]
pub enum HostRoots<'a> {
    /// The built-in roots of the web PKI, which come without certificates.
    BuiltIn(&'a [TrustAnchor<'static>]),
    /// CAs from a rule, the configuration or the system's store.
    Custom(&'a RootSet),
}

/// Verifies the chain of an external host. The caller must check the host name.
///
/// # Errors
/// Fails if the chain does not lead to one of `roots` or is not currently valid.
pub fn verify_host(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: HostRoots<'_>,
    now: UnixTime,
) -> Result<(), IdentifyError> {
    let time = ValidationTime { accepted: now, now };
    let crls = CrlSet::default();
    let chain =
        PeerChain::new(leaf, intermediates, KeyUsage::server_auth(), time, &crls).map_err(IdentifyError::Chain)?;
    let verified = match roots {
        HostRoots::BuiltIn(anchors) => chain.verify(anchors.iter().map(|anchor| Root { anchor, certificate: None })),
        HostRoots::Custom(set) => chain.verify(set.roots()),
    };
    verified.map(drop).map_err(|error| to_identify_error(error, "this host"))
}

fn split_chain<'a>(
    chain: &'a [CertificateDer<'a>],
) -> Result<(&'a CertificateDer<'a>, &'a [CertificateDer<'a>]), LeafError> {
    chain.split_first().ok_or(LeafError::Malformed("the chain is empty"))
}

fn build_chain<'a>(
    leaf: &'a CertificateDer<'a>,
    intermediates: &'a [CertificateDer<'a>],
    usage: CertUsage,
    time: ValidationTime,
    crls: &'a CrlSet,
) -> Result<PeerChain<'a>, IdentifyError> {
    if intermediates.len() > MAX_INTERMEDIATES {
        return Err(IdentifyError::TooManyIntermediates(intermediates.len()));
    }

    let usage = match usage {
        CertUsage::Client => KeyUsage::client_auth(),
        CertUsage::Server => KeyUsage::server_auth(),
    };
    PeerChain::new(leaf, intermediates, usage, time, crls).map_err(IdentifyError::Chain)
}

/// Verifies a chain against the bundle of the ID's trust domain if that is known, or else against any external CA.
fn verify_spiffe_id(
    chain: &PeerChain<'_>,
    bundles: &TrustBundles,
    id: &SpiffeId,
) -> Result<(Option<String>, VerifiedPath), IdentifyError> {
    if id.trust_domain() == bundles.trust_domain().as_str() {
        return Ok((None, verify_domain(chain, bundles, bundles.local_roots(), id)?));
    }

    let (ca, verified) = match bundles.federated(id.trust_domain()) {
        Some(domain) => (domain.name.clone(), verify_domain(chain, bundles, &domain.roots, id)?),
        None => verify_external(chain, bundles.external(), id.as_str())?,
    };
    Ok((Some(ca), verified))
}

fn verify_domain(
    chain: &PeerChain<'_>,
    bundles: &TrustBundles,
    roots: &RootSet,
    id: &SpiffeId,
) -> Result<VerifiedPath, IdentifyError> {
    // The chain is rejected either way. The second search only produces a more helpful error.
    chain.verify(roots.roots()).map_err(|error| match verify_external(chain, bundles.external(), id.as_str()) {
        Ok((ca, _)) => IdentifyError::OwnDomainFromForeignCa { ca, spiffe_id: id.clone() },
        Err(_) => to_identify_error(error, id.as_str()),
    })
}

/// Verifies a chain without a SPIFFE ID against the external CAs that have name-based rules.
fn verify_by_name(
    chain: &PeerChain<'_>,
    bundles: &TrustBundles,
    names: &CertificateNames,
) -> Result<(String, VerifiedPath), IdentifyError> {
    let mut candidates = bundles.external().filter(|(ca, _)| bundles.has_named_peers(ca)).peekable();
    let peer_name = match (names.dns.first(), &names.cn) {
        (Some(dns), _) => dns.to_string(),
        (None, Some(cn)) => cn.clone(),
        (None, None) => return Err(LeafError::UriNames(0).into()),
    };

    if candidates.peek().is_none() {
        return Err(LeafError::UriNames(0).into());
    }

    verify_external(chain, candidates, &peer_name)
}

/// Returns the first of `cas` that verifies the chain, even if another is closer to the leaf.
fn verify_external<'b>(
    chain: &PeerChain<'_>,
    cas: impl Iterator<Item = (&'b str, &'b RootSet)>,
    peer_name: &str,
) -> Result<(String, VerifiedPath), IdentifyError> {
    let mut error = webpki::Error::UnknownIssuer;
    for (name, roots) in cas {
        match chain.verify(roots.roots()) {
            Ok(verified) => return Ok((name.to_owned(), verified)),
            Err(other) => error = most_specific(error, other),
        }
    }

    Err(to_identify_error(error, peer_name))
}

fn to_identify_error(error: webpki::Error, peer_name: &str) -> IdentifyError {
    match error {
        // A CA with the right name but a different key is simply an unknown CA.
        webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => {
            IdentifyError::UnknownIssuer(peer_name.to_owned())
        }
        webpki::Error::CertExpired { not_after, .. } => IdentifyError::Expired(not_after),
        webpki::Error::CertNotValidYet { not_before, .. } => IdentifyError::NotYetValid(not_before),
        webpki::Error::CertRevoked => IdentifyError::Revoked,
        webpki::Error::UnknownRevocationStatus => {
            IdentifyError::RevocationUnknown("it has expired and its grace period is over".to_owned())
        }
        webpki::Error::InvalidCrlSignatureForPublicKey => {
            IdentifyError::RevocationUnknown("it was not signed by its CA's key".to_owned())
        }
        webpki::Error::CaUsedAsEndEntity => IdentifyError::Leaf(LeafError::IsCa),
        webpki::Error::RequiredEkuNotFoundContext(_) | webpki::Error::EmptyEkuExtension => IdentifyError::Purpose,
        other => IdentifyError::Chain(other),
    }
}
