//! The data plane: accepts connections and proxies them between clients, guests and upstreams.
//!
//! `ingress` handles connections to a workload and `egress` handles connections from one. Both use `serve` to
//! serve requests and `copy` to move bytes.

pub mod accept;
pub(crate) mod copy;
pub(crate) mod egress;
pub(crate) mod ingress;
pub(crate) mod serve;
