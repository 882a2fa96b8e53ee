//! Errors from loading or issuing this node's identities, and from validating a peer's certificate chain.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use nova_daemon::error_chain;
use nova_proto::ids::{InvalidIdError, SpiffeId};
use rustls::pki_types::UnixTime;

use crate::LeafError;

/// A failure to obtain an SVID, an identity source or a trust bundle.
///
/// Each message ends with a remedy. `origin` names the file or source of the input.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error(
        "the dev identity source is for development only; set [identity] to files, or node.mode to \"dev\" on a lab node"
    )]
    DevOutsideDevMode,
    #[error(
        "the dev identity source issues {issued}, not {requested}; remove trust_domain from the endpoint, or \
         use another source"
    )]
    NotDevIdentity { requested: SpiffeId, issued: SpiffeId },
    /// A source other than `dev` uses the trust domain `dev.invalid`.
    #[error(
        "trust domain dev.invalid is reserved for the dev identity source; set this node's own trust domain \
         in [identity]"
    )]
    DevDomain,
    #[error("{requested} is not in this node's trust domain {local}; set `trust_domain: {local}` above the placements")]
    ForeignDomain { requested: SpiffeId, local: String },
    #[error("{0}; a trust domain consists of lower-case letters, digits, '.', '-' and '_', without spiffe://")]
    TrustDomain(#[source] InvalidIdError),
    #[error("invalid dev CA: {reason}; provide a P-256 CA certificate and its PKCS#8 key, both as PEM")]
    DevCa { reason: String },
    /// The descriptor that should hold the dev CA is not open.
    #[error("ca_fd is not an inherited file descriptor")]
    DevCaFd(#[source] io::Error),
    #[error(
        "{origin} cannot sign pod CAs: {reason}; list the intermediate (P-256, pathlen 1 or unset) first and \
         its self-signed root last, and provide its PKCS#8 key"
    )]
    Intermediate { origin: String, reason: String },
    #[error("the pod's CA does not cover {host} or has expired; restart the pod to get a new CA")]
    NotCovered { host: String },
    #[error("cannot read {}; check that it exists and that the supervisor's user may read it", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} is not a regular file of at most {max} bytes; check the path", path.display())]
    NotAFile { path: PathBuf, max: u64 },
    #[error("{} has mode {mode:04o} and uid {uid}; it must be accessible only to its owner (root or the \
         supervisor's user): chmod 0400", path.display())]
    KeyExposed { path: PathBuf, mode: u32, uid: u32 },
    #[error("{origin} contains no usable {section}: {reason}; use PEM (PKCS#8 for keys, 'BEGIN PRIVATE KEY')")]
    Pem { origin: String, section: &'static str, reason: String },
    /// A certificate is not usable as a trust root. `index` is 1-based.
    #[error("{origin}: certificate {index} cannot be a trusted root: {reason}; list CA certificates only")]
    Root { origin: String, index: usize, reason: String },
    #[error(
        "external CAs {first} and {second} share a CA certificate, so a peer's CA would be ambiguous; keep one of them"
    )]
    AmbiguousCa { first: String, second: String },
    #[error("{origin} is not a usable SVID; reissue it with one URI SAN, keyUsage digitalSignature and CA:FALSE")]
    NotAnSvid { origin: String, source: LeafError },
    #[error("{origin} is for {found}, not {expected}; replace it with the certificate for {expected}")]
    WrongIdentity { origin: String, found: SpiffeId, expected: SpiffeId },
    /// The key is unusable or does not match the certificate.
    #[error("{origin}: key and certificate do not match ({reason}); replace both together")]
    KeyMismatch { origin: String, reason: String },
    #[error("{origin} is not a server certificate: {reason}; put the server's own certificate first, then its CAs")]
    NotAServer { origin: String, reason: String },
    /// A replacement certificate is outside its validity period.
    #[error("{} contains a certificate that is not valid yet or has expired; wait for it to become valid, or renew it", path.display())]
    NotValidNow { path: PathBuf },
    #[error("{origin} is not a usable revocation list: {reason}; replace it with the CA's current list, as PEM or DER")]
    Crl { origin: String, reason: String },
    #[error(
        "{origin}: the revocation list was removed and stays in force until it expires; restore the CA's \
         current list, or restart to discard it"
    )]
    CrlRemoved { origin: String },
    /// The certificate does not verify against the node's trust bundle, so peers would reject it.
    #[error("{origin} does not verify against this node's own bundle; renew it, or add its CA to bundle.pem")]
    Unverifiable { origin: String, source: IdentifyError },
    /// Key generation or signing failed. `operation` is a verb phrase.
    #[error(
        "failed to {operation}; this is an internal cryptography error, not a configuration problem: restart \
         and report it"
    )]
    Crypto { operation: &'static str },
    #[error("failed to reload {} of the identity files, keeping their previous contents: {}", .0.len(), join(.0))]
    Reload(Vec<IdentityError>),
}

/// A failure to fetch a JWT-SVID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JwtSvidError {
    #[error("the identity source has no JWT-SVIDs; set [identity] source to \"spire\", or use a token from a file")]
    Unsupported,
    #[error("the identity source has stopped; restart the supervisor")]
    Stopped,
    #[error("the SPIRE agent did not respond; check its log")]
    Timeout,
    /// The request failed. Holds the description of the gRPC status, with a remedy.
    #[error("{0}")]
    Agent(String),
    #[error("SPIRE has no JWT-SVID for the supervisor; register it")]
    NotRegistered,
    #[error(
        "the SPIRE agent identifies the supervisor as {0:?}; run both in one PID namespace, or correct \
         [identity] supervisor_id"
    )]
    WrongIdentity(String),
    #[error("SPIRE has no JWT-SVID for {0}; check the pod's registration entry")]
    WorkloadNotRegistered(SpiffeId),
}

/// Maximum intermediates that a peer may send. Real chains have one to three, but some peers send their whole store.
/// All are retained while the peer is connected.
pub(crate) const MAX_INTERMEDIATES: usize = 16;

/// The reason a certificate chain was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentifyError {
    /// The leaf is malformed or violates the certificate profile.
    #[error(transparent)]
    Leaf(#[from] LeafError),
    #[error("the chain has {0} intermediate certificates, but at most {MAX_INTERMEDIATES} are allowed")]
    TooManyIntermediates(usize),
    /// The chain does not lead to a root that is trusted for this identity.
    #[error("the certificate is not signed by a CA trusted for {0}")]
    UnknownIssuer(String),
    /// An external CA signed an ID in the local trust domain or a federated one.
    #[error("external CA {ca} signed {spiffe_id}, which must be verified by its own trust domain's bundle")]
    OwnDomainFromForeignCa { ca: String, spiffe_id: SpiffeId },
    /// Holds the end of the certificate's validity period.
    #[error("a certificate in the chain has expired, at {}", format_time(*.0))]
    Expired(UnixTime),
    /// Holds the start of the certificate's validity period.
    #[error("a certificate in the chain is not valid yet, but from {}; check the clock", format_time(*.0))]
    NotYetValid(UnixTime),
    #[error("a certificate in the chain was revoked")]
    Revoked,
    /// The revocation status of a certificate in the chain cannot be determined.
    #[error("the certificate's revocation list cannot be used: {0}")]
    RevocationUnknown(String),
    #[error("extendedKeyUsage does not allow this use")]
    Purpose,
    /// The chain violates another rule of RFC 5280.
    #[error("the chain does not verify: {0}")]
    Chain(webpki::Error),
}

/// Formats a bound of a certificate's validity period as in RFC 3339.
pub fn format_time(time: UnixTime) -> String {
    /// The end of the year 9999, after which `humantime` fails.
    const MAX_SECS: u64 = 253_402_300_799;

    let time = UNIX_EPOCH + Duration::from_secs(time.as_secs().min(MAX_SECS));
    humantime::format_rfc3339_seconds(time).to_string()
}

fn join(errors: &[IdentityError]) -> String {
    // There is no single `source`, so include each error's full chain.
    let messages: Vec<String> = errors.iter().map(|error| error_chain::format_error_chain(error)).collect();
    messages.join(" | ")
}
