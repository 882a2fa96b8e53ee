//! The HTTP side of egress against the real program: every way out, every case on each of them. What the upstream really got
//! is the judge.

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
