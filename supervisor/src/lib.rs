//! The trusted supervisor of a node: every byte into or out of a workload passes through it.
//!
//! Reading order: [`app`] (what is started), [`proxy::ingress`] and [`proxy::egress`] (what happens to a connection), [`authz`] (the one
//! decision point), [`dial`] (what a permit opens), [`audit`] (what is recorded).

pub mod admin;
pub mod app;
pub mod audit;
pub mod authz;
pub mod config;
pub mod conn;
pub mod control;
pub mod credentials;
pub mod dial;
pub mod endpoint;
pub mod identity;
pub mod jwt;
pub mod limits;
pub mod net;
pub mod policy;
pub mod protocol;
pub mod proxy;
pub mod reason;
pub mod tls;

/// Unit tests use the allocator of the program: it counts what each connection holds, see [`limits::memory`].
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: nova_alloc::AccountingAllocator = nova_alloc::AccountingAllocator;
