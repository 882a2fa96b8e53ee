//! The trusted per-node supervisor, through which all workload traffic passes.
//!
//! Suggested reading order: [`app`] (startup), [`proxy`] (connection handling), [`authz`]
//! (the single decision point), [`dial`] (upstream connections) and [`audit`] (the audit
//! log).

pub mod admin;
pub mod app;
pub mod audit;
pub mod authz;
mod cause;
pub mod conn;
pub mod control;
pub mod credentials;
pub mod dial;
pub mod endpoint;
pub mod jwt;
mod limits;
pub mod net;
pub mod policy;
pub mod protocol;
pub mod proxy;
mod sync;
pub mod tls;

/// Unit tests use the production allocator, which tracks the memory of each connection.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: nova_alloc::AccountingAllocator = nova_alloc::AccountingAllocator;
