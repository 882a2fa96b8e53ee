//! Identities of our workloads, and trust in others: SVIDs, sources, trust bundles, the one check of a peer's chain.
//!
//! [`identify`] is the only function that turns a certificate chain into an identity. The TLS verifier calls it during
//! the handshake, and code that needs the peer afterwards calls it again, so that the two can never differ. While the peer is connected,
//! [`identify_again`] asks the same of changed bundles.
//!
//! [`PodCas`] makes the CAs of pods whose rules let the supervisor look into their TLS.
//!
//! Sources: [`SpireSource`] (SPIRE's agent), [`FilesSource`] (certificates on disk) and [`DevSource`] (an embedded CA, development
//! only). Each follows its own input and pushes new SVIDs to those who follow them. Private keys live in this process alone: they
//! are never logged, never written and never sent to a guest.

mod authority;
mod certificate;
mod constraints;
mod crl;
mod dev_ca;
mod disk;
mod error;
mod leaf;
mod locked_key;
mod path;
mod peer;
mod pem;
mod pod_ca;
mod refusal;
mod signature;
mod signing;
mod source;
mod subject;
mod subscription;
mod svid;
mod trust;

pub use self::certificate::ServerCertificate;
pub use self::crl::{CrlSet, files as crl_files};
pub use self::dev_ca::{DEV_TRUST_DOMAIN, DevCa, IssuedCertificate};
pub(crate) use self::disk::read_secret;
pub use self::error::IdentityError;
pub use self::leaf::{LeafError, CertificateNames, common_name, not_after};
pub use self::peer::{HostRoots, PeerIdentity, CertUsage, identify, reidentify, verify_host};
pub use self::pod_ca::{CaExpiry, PodCa, PodCaCell, PodCaIssuer, PodLeaf, TrustSnapshot};
pub use self::refusal::IdentifyError;
pub use self::source::{
    DevSource, FilesSource, IdentityConfig, SelectorTemplate, SpireConfig, SpireSource, SpireTiming, parse_trust_domain,
};
pub use self::subscription::{IdentityRequest, IdentitySource, Subscription, SvidState, TokenKeys};
pub use self::svid::Svid;
pub use self::trust::{FederatedBundle, RootSet, TrustBundles, TrustDomain};
