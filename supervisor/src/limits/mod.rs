//! Limiters for the resources that endpoints and their clients consume.

pub(crate) mod addresses;
pub(crate) mod arrival;
pub(crate) mod budget;
pub(crate) mod circuit_breaker;
pub(crate) mod dial_queue;
pub(crate) mod dns_cache;
pub(crate) mod eviction;
pub(crate) mod fair_queue;
pub(crate) mod first_contact;
pub(crate) mod flow;
pub(crate) mod handshakes;
pub(crate) mod links;
pub(crate) mod memory;
pub(crate) mod outbound_handshakes;
pub(crate) mod ping_limiter;
pub(crate) mod time_slice;
pub(crate) mod turn;

pub(crate) use self::fair_queue::Source;
