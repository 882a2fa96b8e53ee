//! What Kubernetes is told about delivery to Unix sockets, before a pod exists. `docs/sockets.md` says what each rule is for.
//!
//! ```text
//! kubectl apply --> API server --review--> server::Webhook     may this pod or policy be made?   pod, policy
//!                        |
//!                        '----watch-----> watch::Follower      which policy counts?              table --> a file for whoever places pods
//! ```
//!
//! Nothing here is what protects a node: whoever places, mounts and calls a pod judges again, by the same `nova_proto::uds`. So the webhook
//! may be down, and then mistakes are only told later.

pub mod api;
pub mod certificate;
pub mod meta;
mod places;
pub mod pod;
pub mod policy;
pub mod refusal;
pub mod review;
pub mod server;
pub mod table;
pub mod watch;
