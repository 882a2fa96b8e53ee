//! End-to-end tests of HTTP egress. Every case runs in every egress mode and is checked against the
//! requests the upstream received.

mod cases;
mod expect;
mod http2;
mod matrix;
mod refusals;
mod socks;
mod spellings;
mod tunnels;
mod upgrades;
mod ways;
mod world;
