//! Limiters for the resources that endpoints and their clients consume.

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
