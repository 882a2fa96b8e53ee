//! Loads signed policy bundles from a watched file or a bundle server, and keeps the last good ones on disk.
//!
//! [`BundleFeed`] drives the process. The `verifier` module is the only code that turns bytes into a policy.

mod clock;
mod feed;
mod http;
mod rejection;
mod status;
mod store;
mod verifier;

/// Maximum size of a bundle or key file, equal to the verifier's limit on compressed bundles.
pub const MAX_BUNDLE_BYTES: u64 = nova_bundle::MAX_COMPRESSED as u64;

pub use feed::{BundleFeed, FeedOutcome, OnActivate};
pub(crate) use http::read_token;
pub use http::{BundleFetchError, FetchTiming};
pub use rejection::BundleLoadError;
pub use store::{BundleStore, StoreError};
