//! End-to-end tests of HTTP egress. Every case runs in every egress mode and is checked against the requests the
//! upstream received.

mod cases;
mod denials;
mod expect;
mod fixture;
mod http2;
mod matrix;
pub(crate) mod modes;
mod request_targets;
mod socks;
mod tunnels;
mod upgrades;
