//! Shared node state: endpoints, their limits and the active policy. Written by the control service
//! and read by every worker.

pub(crate) mod arrival;
pub mod budget;
pub mod circuit_breaker;
pub mod dns_cache;
pub mod eviction;
pub(crate) mod fair_queue;
pub mod first_contact;
pub mod flow;
pub(crate) mod handshakes;
pub mod links;
pub mod memory;
pub(crate) mod ping_limiter;

pub use self::fair_queue::Source;
