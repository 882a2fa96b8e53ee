//! Signed OPA bundles: a gzipped tar archive containing `.manifest`, `data.json`, Rego modules and `.signatures.json`.
//!
//! ```text
//!   bytes --archive--> entries --token--> signed file list --digest--> same bytes --manifest--> roots --> VerifiedBundle
//! ```
//! Verification is stricter than OPA's. A bundle must be signed with an asymmetric key, use SHA-2 digests, and be
//! scoped to the node. Delta bundles, duplicate names or JSON members, dot segments, expired bundles and rollbacks are
//! rejected.

#![warn(missing_docs)]

mod archive;
pub mod canonical;
pub mod detached;
mod error;
mod inspect;
mod keys;
mod layout;
mod manifest;
mod sign;
mod tree;
mod verify;

pub use detached::DetachedError;
pub use error::BundleError;
pub use inspect::{Inspection, dangerous_unverified_with, inspect};
pub use keys::{KeyError, KeyPair, SigningKey, VerifyKeys};
pub use manifest::{Manifest, WasmModule};
pub use sign::{Claims, SignError, build};
pub use verify::{CheckModules, VerifiedBundle, VerifyOptions, verify_with};

/// Maximum compressed size of a bundle, in bytes.
pub const MAX_COMPRESSED: usize = 16 * 1024 * 1024;
/// Maximum decompressed size of a bundle, in bytes. Guards against gzip bombs.
pub const MAX_UNPACKED: usize = 64 * 1024 * 1024;
/// Maximum number of archive entries in a bundle.
pub const MAX_ENTRIES: usize = 4096;
