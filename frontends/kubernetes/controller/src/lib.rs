//! nova's Kubernetes controller. See `docs/reference/kubernetes/components.md`.
//!
//! ```text
//! API server --watch--> cache --snapshot--> reconcile --jobs--> writes --> PolicyStates, NodeConfigs, statuses
//!     |                                     pods, policies      (only while `election` holds the Lease)
//!     '------review---> admission
//! ```
//!
//! Read `run`, then `reconcile`.

pub mod admission;
mod cache;
mod ceilings;
mod cluster;
mod credentials;
mod election;
mod ingress;
mod inventory;
pub mod keys;
mod memo;
mod metrics;
pub mod placement;
mod pods;
mod policies;
mod profiles;
mod reconcile;
mod rejection;
pub mod run;
mod signer;
pub mod sockets;
pub mod uninstall;
mod writes;
