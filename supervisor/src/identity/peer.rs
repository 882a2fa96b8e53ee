//! From a certificate chain to an identity: the only place where a peer gets one.
//!
//! ```text
//! leaf's form (one canonical SPIFFE ID, no CA, keyUsage)
//!   own trust domain?        must verify against OUR bundle, no other CA counts      -> ca = None
//!   a federated domain?      must verify against THAT domain's bundle                -> ca = Some(the name rules use)
//!   another, or no SPIFFE ID must verify against one of the external CAs; without an -> ca = Some(its name)
//!                            ID only against one that rules let name people otherwise
//! ```
//! So a partner's CA that signs one of our IDs is refused, whatever the policy says about that partner.

use std::sync::Arc;
use std::time::SystemTime;

use nova_proto::ids::SpiffeId;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::KeyUsage;

use super::crl::CrlSet;
use super::leaf::{Leaf, LeafError, CertificateNames};
use super::path::{PeerChain, ValidationTime, Root, VerifiedPath, most_specific};
use super::refusal::{IdentifyError, MAX_INTERMEDIATES};
use super::trust::{RootSet, TrustBundles};

/// Who the peer is, as its verified certificate says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The one URI SAN of its leaf. `None` only under an external CA that names people otherwise.
    pub spiffe_id: Option<SpiffeId>,
    /// Its other names, under an external CA whose rules look at them.
    pub names: Option<Arc<CertificateNames>>,
    /// `None`: verified by our own bundle. `Some`: by the external CA of this name.
    pub ca: Option<String>,
    /// SHA-256 of the leaf's DER, lower-case hex.
    pub cert_sha256: String,
    /// Start of the leaf's validity.
    pub not_before: SystemTime,
    /// End of the leaf's validity.
    pub not_after: SystemTime,
    /// The chain that it presented, leaf first: it may have to be checked again while the peer is connected.
    pub chain: Arc<[CertificateDer<'static>]>,
    /// When it was found valid. As long as the peer is connected, the chain is looked at as of then.
    pub accepted: UnixTime,
}

impl PeerIdentity {
    /// What records call it: its SPIFFE ID, or one of its other names with its kind in front.
    #[must_use]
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

/// Which side of the handshake the certificate is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertUsage {
    /// The peer calls us: `clientAuth`, if the certificate limits its usage.
    Client,
    /// We call the peer: `serverAuth`, if the certificate limits its usage.
    Server,
}

/// The identity in `leaf`, or why it has none. Pure: the same input gives the same answer.
///
/// The handshake must prove that the peer holds the leaf's key.
///
/// # Errors
/// Whatever keeps the chain from being exactly one identity vouched for by the CA in charge of it.
pub fn identify(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    bundles: &TrustBundles,
    usage: CertUsage,
    now: UnixTime,
) -> Result<PeerIdentity, IdentifyError> {
    identify_at(leaf, intermediates, bundles, usage, ValidationTime { accepted: now, now })
}

/// The identity that a connected peer has by these bundles, although certificates of its chain may have ended since it came.
///
/// # Errors
/// As [`identify`]. The chain was valid, so one that has ended now is none that vouches for the peer.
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
        (parsed.names.cn, parsed.names.subject) = (None, None);
        if parsed.spiffe_id.is_none() && parsed.names.dns.is_empty() {
            return Err(IdentifyError::Chain(webpki::Error::NameConstraintViolation));
        }
    }
    // A federated domain vouches for its IDs alone, also where an external CA has the same name and rules for other names.
    let is_federated = parsed.spiffe_id.as_ref().is_some_and(|id| bundles.federated(id.trust_domain()).is_some());
    let uses_names = !is_federated && ca.as_deref().is_some_and(|ca| bundles.has_named_peers(ca));
    let owned = std::iter::once(leaf).chain(intermediates).map(|der| der.clone().into_owned());
    Ok(PeerIdentity {
        cert_sha256: sha256_hex(leaf),
        not_before: parsed.not_before,
        not_after: parsed.not_after,
        spiffe_id: parsed.spiffe_id,
        names: uses_names.then(|| Arc::new(parsed.names)),
        ca,
        chain: owned.collect(),
        accepted: time.accepted,
    })
}

/// Whether `roots` vouch for the chain: what a peer will ask of our own certificates.
pub(super) fn verify_against(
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

/// The roots that may vouch for an external host.
#[derive(Debug, Clone, Copy)]
pub enum HostRoots<'a> {
    /// The roots of the web PKI.
    Web(&'a [TrustAnchor<'static>]),
    /// The CAs that a rule or the configuration names.
    Custom(&'a RootSet),
}

/// Verifies the chain of an external host. The caller checks the host name.
///
/// # Errors
/// When none of `roots` vouches for the chain, or it is not valid now.
pub fn verify_host(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: HostRoots<'_>,
    now: UnixTime,
) -> Result<(), IdentifyError> {
    let (time, crls) = (ValidationTime { accepted: now, now }, CrlSet::default());
    let chain =
        PeerChain::new(leaf, intermediates, KeyUsage::server_auth(), time, &crls).map_err(IdentifyError::Chain)?;
    let verified = match roots {
        HostRoots::Web(anchors) => chain.verify(anchors.iter().map(|anchor| Root { anchor, certificate: None })),
        HostRoots::Custom(set) => chain.verify(set.roots()),
    };
    verified.map(drop).map_err(|error| to_identify_error(error, "this host"))
}

fn split_chain<'a>(chain: &'a [CertificateDer<'a>]) -> Result<(&'a CertificateDer<'a>, &'a [CertificateDer<'a>]), LeafError> {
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

/// The CA that vouches for an ID: that of its own domain if we know one, else any external one.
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
    // The chain is refused in any case. The second search only finds the better error.
    chain.verify(roots.roots()).map_err(|error| match verify_external(chain, bundles.external(), id.as_str()) {
        Ok((ca, _)) => IdentifyError::OwnDomainFromForeignCa { ca, spiffe_id: id.clone() },
        Err(_) => to_identify_error(error, id.as_str()),
    })
}

/// The CA that vouches for a certificate without a SPIFFE ID. It must be one whose peers some rule names otherwise.
fn verify_by_name(chain: &PeerChain<'_>, bundles: &TrustBundles, names: &CertificateNames) -> Result<(String, VerifiedPath), IdentifyError> {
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

/// Returns the first of `cas` that vouches for the chain, even if another one is nearer to the peer.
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
        // A CA of the right name and another key is just another CA.
        webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => {
            IdentifyError::UnknownIssuer(peer_name.to_owned())
        }
        webpki::Error::CertExpired { .. } => IdentifyError::Expired,
        webpki::Error::CertNotValidYet { .. } => IdentifyError::NotYetValid,
        webpki::Error::CertRevoked => IdentifyError::Revoked,
        webpki::Error::UnknownRevocationStatus => {
            IdentifyError::RevocationUnknown("it has expired and its grace is over".to_owned())
        }
        webpki::Error::InvalidCrlSignatureForPublicKey => {
            IdentifyError::RevocationUnknown("another key than its CA's has signed it".to_owned())
        }
        webpki::Error::CaUsedAsEndEntity => IdentifyError::Leaf(LeafError::IsCa),
        webpki::Error::RequiredEkuNotFoundContext(_) | webpki::Error::EmptyEkuExtension => IdentifyError::Purpose,
        other => IdentifyError::Chain(other),
    }
}

fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes))
}
