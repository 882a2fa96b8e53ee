//! Where the policy comes from: a signed bundle in a file, watched, or on a server, asked; the last good ones in a store.
//!
//! `feed` does the work, `verifier` is the only place that makes a policy out of bytes, `store` keeps the bytes on disk,
//! `http` asks a bundle server, `refusal` says why a bundle was not taken, `status` tells the operator.

mod feed;
mod http;
mod refusal;
mod status;
mod store;
mod verifier;

/// Largest bundle or file of keys that is read: what the verifier would unpack at most.
pub const MAX_BUNDLE_BYTES: u64 = nova_bundle::MAX_COMPRESSED as u64;

pub use feed::{BundleFeed, OnActivate, FeedOutcome};
pub use http::{BundleFetchError, FetchTiming};
pub use refusal::BundleRejection;
pub use status::{FeedStatus, LastError};
pub use store::{BundleStore, MAX_STORED_BUNDLES, StoreError};
