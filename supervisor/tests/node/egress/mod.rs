//! End-to-end tests of HTTP egress. Every case runs in every egress mode and is checked against the requests the
//! upstream received.

mod callees;
mod cases;
mod denials;
mod dependencies;
mod expect;
mod fixture;
mod http2;
pub(crate) mod icmp_tap;
mod long_streams;
mod matrix;
pub(crate) mod modes;
mod parent_proxies;
pub(crate) mod paths;
mod pings;
mod plaintext;
mod request_targets;
mod sockets;
mod socks;
mod tunnels;
mod upgrades;
mod workload_addresses;
