//! Socket creation, DNS resolution, routes and the SSRF guard.

pub mod apps;
mod backlog;
pub mod direct;
pub mod dns;
pub mod guest;
pub mod http_client;
pub mod listen;
pub mod outbound;
pub mod pair;
pub mod ping;
pub mod routes;
pub mod run_dir;
pub mod slot;
pub mod ssrf_guard;
pub mod stream;
