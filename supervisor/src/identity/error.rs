//! Errors from loading or issuing this node's identities. Each message ends with a remedy.

use std::io;
use std::path::PathBuf;

use nova_daemon::error_chain;
use nova_proto::ids::{InvalidIdError, SpiffeId};

use super::{IdentifyError, LeafError};

/// A failure to obtain an SVID, an identity source or a trust bundle.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The dev source was configured on a node that is not in dev mode.
    #[error(
        "the dev identity source is for development only; set [identity] to files, or node.mode to \"dev\" on a lab node"
    )]
    DevOutsideDevMode,
    /// The dev source was asked for an identity that it does not issue.
    #[error(
        "the dev identity source issues {issued}, not {requested}; remove trust_domain from the endpoint, or \
         use another source"
    )]
    NotDevIdentity {
        /// The SPIFFE ID that the endpoint declares.
        requested: SpiffeId,
        /// The SPIFFE ID that the source issues for this workload.
        issued: SpiffeId,
    },
    /// A source other than `dev` uses the trust domain `dev.invalid`.
    #[error(
        "trust domain dev.invalid is reserved for the dev identity source; set this node's own trust domain \
         in [identity]"
    )]
    DevDomain,
    /// The endpoint belongs to another trust domain.
    #[error("{requested} is not in this node's trust domain {local}; set `trust_domain: {local}` above the placements")]
    ForeignDomain {
        /// The SPIFFE ID that the endpoint declares.
        requested: SpiffeId,
        /// The node's trust domain.
        local: String,
    },
    /// An invalid trust domain name.
    #[error("{0}; a trust domain consists of lower-case letters, digits, '.', '-' and '_', without spiffe://")]
    TrustDomain(#[source] InvalidIdError),
    /// The CA supplied to the dev source is unusable.
    #[error("invalid dev CA: {reason}; provide a P-256 CA certificate and its PKCS#8 key, both as PEM")]
    DevCa {
        /// The defect in the CA.
        reason: String,
    },
    /// The descriptor that should hold the dev CA is not open.
    #[error("ca_fd is not an inherited file descriptor")]
    DevCaFd(#[source] io::Error),
    /// The intermediate that signs pod CAs is unusable.
    #[error(
        "{origin} cannot sign pod CAs: {reason}; list the intermediate (P-256, pathlen 1 or unset) first and \
         its self-signed root last, and provide its PKCS#8 key"
    )]
    Intermediate {
        /// The file that was loaded.
        origin: String,
        /// The defect in the certificate or key.
        reason: String,
    },
    /// The pod's CA cannot issue a certificate for this name.
    #[error("the pod's CA does not cover {host} or has expired; restart the pod to get a new CA")]
    NotCovered {
        /// The requested host name.
        host: String,
    },
    /// A file could not be read.
    #[error("cannot read {}; check that it exists and that the supervisor's user may read it", path.display())]
    Read {
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The path is not a regular file, or the file is too large.
    #[error("{} is not a regular file of at most {max} bytes; check the path", path.display())]
    NotAFile {
        /// The offending path.
        path: PathBuf,
        /// The size limit in bytes.
        max: u64,
    },
    /// A key file is accessible to other users.
    #[error("{} has mode {mode:04o} and uid {uid}; it must be accessible only to its owner (root or the \
         supervisor's user): chmod 0400", path.display())]
    KeyExposed {
        /// The key file.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
        /// The file's owner.
        uid: u32,
    },
    /// PEM input is invalid or lacks the expected section.
    #[error("{origin} contains no usable {section}: {reason}; use PEM (PKCS#8 for keys, 'BEGIN PRIVATE KEY')")]
    Pem {
        /// The file or input being parsed.
        origin: String,
        /// The expected kind of section.
        section: &'static str,
        /// The parse failure.
        reason: String,
    },
    /// A certificate is not usable as a trust root.
    #[error("{origin}: certificate {index} cannot be a trusted root: {reason}; list CA certificates only")]
    Root {
        /// The file or bundle that contains the roots.
        origin: String,
        /// The certificate's 1-based position.
        index: usize,
        /// The defect in the certificate.
        reason: String,
    },
    /// Two external CAs share a certificate.
    #[error(
        "external CAs {first} and {second} share a CA certificate, so a peer's CA would be ambiguous; keep one of them"
    )]
    AmbiguousCa {
        /// The name of the first external CA.
        first: String,
        /// The name of the second external CA.
        second: String,
    },
    /// The certificate is not an SVID.
    #[error("{origin} is not a usable SVID; reissue it with one URI SAN, keyUsage digitalSignature and CA:FALSE")]
    NotAnSvid {
        /// The certificate's file or source.
        origin: String,
        /// The violated rule.
        #[source]
        source: LeafError,
    },
    /// The certificate has the wrong SPIFFE ID.
    #[error("{origin} is for {found}, not {expected}; replace it with the certificate for {expected}")]
    WrongIdentity {
        /// The certificate's file or source.
        origin: String,
        /// The certificate's SPIFFE ID.
        found: SpiffeId,
        /// The endpoint's SPIFFE ID.
        expected: SpiffeId,
    },
    /// The key is unusable or does not match the certificate.
    #[error("{origin}: key and certificate do not match ({reason}); replace both files together")]
    KeyMismatch {
        /// The certificate's file or source.
        origin: String,
        /// The underlying error message.
        reason: String,
    },
    /// The leaf is not valid for TLS server authentication.
    #[error("{origin} is not a server certificate: {reason}; put the server's own certificate first, then its CAs")]
    NotAServer {
        /// The chain file.
        origin: String,
        /// The defect in the leaf.
        reason: String,
    },
    /// A replacement certificate is outside its validity period.
    #[error("{} contains a certificate that is not valid yet or has expired; wait for it to become valid, or renew it", path.display())]
    NotValidNow {
        /// The certificate file.
        path: PathBuf,
    },
    /// A file is not a valid CRL.
    #[error("{origin} is not a usable revocation list: {reason}; replace it with the CA's current list, as PEM or DER")]
    Crl {
        /// The CRL file.
        origin: String,
        /// The parse failure.
        reason: String,
    },
    /// A CRL was removed before it expired.
    #[error(
        "{origin}: the revocation list was removed and stays in force until it expires; restore the CA's \
         current list, or restart to discard it"
    )]
    CrlRemoved {
        /// The file that contained the CRL.
        origin: String,
    },
    /// The certificate does not verify against the node's trust bundle, so peers would reject it.
    #[error("{origin} does not verify against this node's own bundle; renew it, or add its CA to bundle.pem")]
    Unverifiable {
        /// The certificate's file or source.
        origin: String,
        /// The verification failure.
        #[source]
        source: IdentifyError,
    },
    /// Key generation or signing failed.
    #[error(
        "failed to {operation}; this is an internal cryptography error, not a configuration problem: restart \
         and report it"
    )]
    Crypto {
        /// The operation that failed, as a verb phrase.
        operation: &'static str,
    },
    /// Some of a source's files could not be reloaded.
    #[error("failed to reload {} of the identity files, keeping their previous contents: {}", .0.len(), join(.0))]
    Reload(Vec<IdentityError>),
}

/// A failure to fetch the supervisor's own JWT-SVID.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OwnTokenError {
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
}

fn join(errors: &[IdentityError]) -> String {
    // There is no single `source`, so include each error's full chain.
    let messages: Vec<String> = errors.iter().map(|error| error_chain::format_error_chain(error)).collect();
    messages.join(" | ")
}
