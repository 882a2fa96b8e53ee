//! Errors from validating a peer's certificate chain.

use nova_proto::ids::SpiffeId;

use super::leaf::LeafError;

/// Maximum intermediates that a peer may send. Real chains have one to three, but some peers send their whole store.
/// All are retained while the peer is connected.
pub(super) const MAX_INTERMEDIATES: usize = 16;

/// The reason a certificate chain was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentifyError {
    /// The leaf is malformed or violates the certificate profile.
    #[error(transparent)]
    Leaf(#[from] LeafError),
    /// The peer sent too many intermediates.
    #[error("the chain has {0} intermediate certificates, but at most {MAX_INTERMEDIATES} are allowed")]
    TooManyIntermediates(usize),
    /// The chain does not lead to a root that is trusted for this identity.
    #[error("the certificate is not signed by a CA trusted for {0}")]
    UnknownIssuer(String),
    /// An external CA signed an ID in the local trust domain or a federated one.
    #[error("external CA {ca} signed {spiffe_id}, which must be verified by its own trust domain's bundle")]
    OwnDomainFromForeignCa {
        /// The name of the external CA.
        ca: String,
        /// The SPIFFE ID in the leaf.
        spiffe_id: SpiffeId,
    },
    /// A certificate in the chain has expired.
    #[error("a certificate in the chain has expired")]
    Expired,
    /// A certificate in the chain is not valid yet.
    #[error("a certificate in the chain is not valid yet")]
    NotYetValid,
    /// A certificate in the chain was revoked.
    #[error("a certificate in the chain was revoked")]
    Revoked,
    /// The revocation status of a certificate in the chain cannot be determined.
    #[error("the certificate's revocation list cannot be used: {0}")]
    RevocationUnknown(String),
    /// extendedKeyUsage does not allow this role.
    #[error("extendedKeyUsage does not allow this use")]
    Purpose,
    /// The chain violates another rule of RFC 5280.
    #[error("the chain does not verify: {0}")]
    Chain(webpki::Error),
}
