//! What can go wrong with our own identities. Every text ends with what to do.

use std::io;
use std::path::PathBuf;

use nova_daemon::causes;
use nova_proto::ids::{InvalidIdError, SpiffeId};

use super::{IdentifyError, LeafError};

/// Why there is no SVID, no source or no trust bundle.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The embedded CA outside dev mode.
    #[error(
        "the dev identity source is for development only; set [identity] to files, or node.mode to \"dev\" on a lab node"
    )]
    DevOutsideDevMode,
    /// The dev source was asked for an identity that it does not issue.
    #[error(
        "the dev identity source issues {issued} and not {requested}; remove trust_domain from the endpoint, or use another source"
    )]
    NotDevIdentity {
        /// What the endpoint declares.
        requested: SpiffeId,
        /// What this source issues for that workload.
        issued: SpiffeId,
    },
    /// `dev.invalid` in a source that is not `dev`.
    #[error(
        "trust domain dev.invalid belongs to the dev identity source; give this node's own trust domain in [identity]"
    )]
    DevDomain,
    /// The endpoint is of another trust domain.
    #[error(
        "{requested} is not in this node's trust domain {local}; whoever places the endpoint must name this one, as in `trust_domain: {local}` above the placements"
    )]
    ForeignDomain {
        /// What the endpoint declares.
        requested: SpiffeId,
        /// The node's trust domain.
        local: String,
    },
    /// Not a trust domain name.
    #[error("{0}; a trust domain is lower-case letters, digits, '.', '-' and '_', without spiffe://")]
    TrustDomain(#[source] InvalidIdError),
    /// The handed-over CA cannot be used.
    #[error(
        "the CA of the dev source cannot be used: {reason}; hand over a P-256 CA certificate and its PKCS#8 key, both PEM"
    )]
    DevCa {
        /// What is wrong with it.
        reason: String,
    },
    /// The intermediate of the CAs of pods cannot be used.
    #[error(
        "{origin} cannot sign the CAs of pods: {reason}; give the intermediate (P-256, pathlen 1 or none) first and its \
         self-signed root last, and its PKCS#8 key"
    )]
    Intermediate {
        /// Which file.
        origin: String,
        /// What is wrong.
        reason: String,
    },
    /// A name that a pod's CA may not vouch for.
    #[error(
        "the CA of the pod does not cover {host}, or its time is over; restart the pod, so that it gets another CA"
    )]
    NotCovered {
        /// The name.
        host: String,
    },
    /// A file cannot be read.
    #[error("cannot read {}; check that it exists and that the supervisor's user may read it", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system said.
        #[source]
        source: io::Error,
    },
    /// Something that is not a plain file of a sensible size.
    #[error("{} is not a regular file of at most {max} bytes; put one there", path.display())]
    NotAFile {
        /// The path.
        path: PathBuf,
        /// The largest size that is read.
        max: u64,
    },
    /// Others may read the key.
    #[error("{} has mode {mode:04o} and uid {uid}; only its owner (root or the supervisor's user) may have access: chmod 0400", path.display())]
    KeyExposed {
        /// The key file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
        /// Its owner.
        uid: u32,
    },
    /// A text that should be PEM.
    #[error("{origin} holds no usable {section}: {reason}; write it as PEM (the key as PKCS#8, 'BEGIN PRIVATE KEY')")]
    Pem {
        /// Which text.
        origin: String,
        /// The section that was wanted.
        section: &'static str,
        /// What is wrong with it.
        reason: String,
    },
    /// A certificate that cannot be a root.
    #[error("{origin}: certificate {index} cannot be a trusted root: {reason}; list CA certificates only")]
    Root {
        /// Where the roots come from.
        origin: String,
        /// Which one, from 1.
        index: usize,
        /// What is wrong.
        reason: String,
    },
    /// One CA under two names.
    #[error(
        "external CAs {first} and {second} share a CA certificate, so a peer's CA would be ambiguous; keep one of them"
    )]
    AmbiguousCa {
        /// The first name.
        first: String,
        /// The second name.
        second: String,
    },
    /// The certificate is not an SVID.
    #[error("{origin} is not a usable SVID; issue it again with one URI SAN, keyUsage digitalSignature and CA:FALSE")]
    NotAnSvid {
        /// Which certificate.
        origin: String,
        /// The rule it breaks.
        #[source]
        source: LeafError,
    },
    /// The certificate is for somebody else.
    #[error("{origin} is for {found} and not for {expected}; put the certificate of {expected} there")]
    WrongIdentity {
        /// Which certificate.
        origin: String,
        /// Its SPIFFE ID.
        found: SpiffeId,
        /// The endpoint's SPIFFE ID.
        expected: SpiffeId,
    },
    /// Certificate and key do not belong together, or the key cannot be used.
    #[error("{origin}: key and certificate do not match ({reason}); replace both files together")]
    KeyMismatch {
        /// Which pair.
        origin: String,
        /// What the crypto library said.
        reason: String,
    },
    /// The certificate is not one that a server may present.
    #[error("{origin} is not a server's certificate: {reason}; put the server's own certificate first, then its CAs")]
    NotAServer {
        /// Which file.
        origin: String,
        /// What is wrong with it.
        reason: String,
    },
    /// A new certificate that would be worse than the old one.
    #[error("{} holds a certificate that is not valid yet or has expired; it is taken when its time comes, or renew it", path.display())]
    NotValidNow {
        /// The file.
        path: PathBuf,
    },
    /// Not a revocation list.
    #[error("{origin} is not a usable revocation list: {reason}; put the CA's current list there, PEM or DER")]
    Crl {
        /// Which file.
        origin: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The file of a revocation list is there no more.
    #[error(
        "{origin}: its revocation list was removed and counts until it ends; put the CA's current list there, or restart to forget it"
    )]
    CrlRemoved {
        /// Which file.
        origin: String,
    },
    /// Peers would refuse the certificate.
    #[error("{origin} does not verify against this node's own bundle; renew it, or add its CA to bundle.pem")]
    Unverifiable {
        /// Which certificate.
        origin: String,
        /// Why a peer would refuse it.
        #[source]
        source: IdentifyError,
    },
    /// Key generation or signing failed.
    #[error("the crypto library could not {operation}; this does not depend on the configuration: restart, and report it")]
    Crypto {
        /// What was tried.
        operation: &'static str,
    },
    /// Some files of a source could not be used.
    #[error("kept the old value of {} of the identity files: {}", .0.len(), join(.0))]
    Reload(Vec<IdentityError>),
}

fn join(errors: &[IdentityError]) -> String {
    // The list has no single source.
    let messages: Vec<String> = errors.iter().map(|error| causes::format_error_chain(error)).collect();
    messages.join(" | ")
}
