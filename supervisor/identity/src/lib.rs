//! Workload identity and peer authentication: SVIDs, their sources, trust bundles and certificate chain validation.
//!
//! [`identify`] is the only function that turns a certificate chain into an identity. Both the TLS verifier and code
//! that needs the peer's identity after the handshake call it, so the two cannot disagree. [`reidentify`] repeats the
//! check for a connected peer when the trust bundles change.
//!
//! [`PodCaIssuer`] creates per-pod CAs for TLS interception.
//!
//! SVIDs come from [`SpireSource`] (the SPIRE agent), [`FilesSource`] (certificates on disk) or [`DevSource`] (an
//! embedded CA, for development only). Each source watches its input and pushes new SVIDs to subscribers. Private keys
//! stay in this process: they are never logged, written to disk or sent to a guest.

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
mod signature;
mod signing;
mod source;
mod subject;
mod subscription;
mod svid;
mod trust;

pub use self::certificate::{ClientCertificate, ServerCertificate, read_client_certificate};
pub use self::crl::{CrlSet, files as crl_files};
pub use self::dev_ca::{DevCa, IssuedCertificate};
pub use self::disk::{read_secret, versions_with_tenants};
pub use self::error::{IdentifyError, IdentityError, JwtSvidError, format_time};
pub use self::leaf::{CertificateNames, LeafError, common_name, name_with_bound, not_after};
pub use self::peer::{CertUsage, HostRoots, PeerIdentity, identify, reidentify, verify_host};
pub use self::pod_ca::{CaExpiry, PodCa, PodCaCell, PodCaIssuer, PodLeaf, TrustSnapshot};
pub use self::source::{DevSource, FilesSource, SpireSource, SpireTiming, open_source};
pub use self::subscription::{IdentityRequest, IdentitySource, JwtSvid, Subscription, SvidState, TokenKeys};
pub use self::svid::Svid;
pub use self::trust::{FederatedBundle, RootSet, TrustBundles, TrustDomain};

/// Unit tests use the production allocator, which wipes the memory that held keys.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: nova_alloc::AccountingAllocator = nova_alloc::AccountingAllocator;
