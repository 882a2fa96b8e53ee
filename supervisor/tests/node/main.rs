//! End-to-end tests of the supervisor binary. Guests, clients and upstreams are either simulated or real programs.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod audit;
mod cost;
mod credentials;
mod direct;
mod egress;
mod endpoints;
mod exchanges;
mod failover;
mod grpc;
mod hostile;
mod http1;
mod http2;
mod identity;
mod ingress;
mod instances;
mod intercept;
mod limits;
mod liveness;
mod names;
mod observability;
mod policy;
mod process;
mod responses;
mod services;
mod upstream;
