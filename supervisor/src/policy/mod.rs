//! The active policy and the bundles from which it is loaded.

pub mod active;
pub mod bundles;
