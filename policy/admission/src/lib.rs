//! Kubernetes admission webhook and policy watcher for Unix socket delivery. See `docs/sockets.md` for the rationale of
//! each rule.
//!
//! ```text
//! kubectl apply --> API server --review--> server   validates pods and policies   pod, policy
//!                        |
//!                        '----watch-----> watch    selects the effective policy   table --> file
//!                        for the pod placer
//! ```
//!
//! This is not a security boundary. The components that place, mount and dial a pod validate it again with
//! `nova_proto::uds`, so a webhook outage only delays error reports.

pub mod api;
pub mod certificate;
mod connections;
mod meta;
pub mod pod;
pub mod policy;
mod rejection;
mod review;
pub mod server;
pub mod table;
pub mod watch;
