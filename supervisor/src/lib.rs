//! The trusted per-node supervisor, through which all workload traffic passes.
//!
//! Suggested reading order: [`app`] (startup), [`proxy`] (connection handling), [`authz`]
//! (the single decision point), [`dial`] (upstream connections) and [`audit`] (the audit
//! log).
//!
//! Configuration, HTTP framing and identity are crates of their own: [`nova_supervisor_config`], [`nova_framing`] and
//! [`nova_identity`]. Modules are public only for the binary, the component tests and the fuzz targets.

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
