//! Name resolution and address checks for egress, against a scriptable DNS server that counts queries.

mod addresses;
mod authority;
mod dials;
pub(crate) mod dns_server;
mod hostile;
mod ipv6;
mod local;
mod netns;
mod normalization;
mod ports;
pub(crate) mod records;
mod reload;
mod replicas;
mod stale;
pub(crate) mod support;
mod udp;
