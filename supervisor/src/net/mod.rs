//! Socket creation, DNS resolution and routes.

pub mod addressing;
pub(crate) mod apps;
mod backlog;
pub(crate) mod direct;
pub(crate) mod dns;
pub(crate) mod dns_health;
mod dns_sockets;
pub mod guest;
pub(crate) mod hosts;
pub(crate) mod http_client;
pub mod listen;
pub(crate) mod liveness;
pub(crate) mod name_servers;
pub(crate) mod outbound;
pub mod pair;
pub(crate) mod ping;
pub mod routes;
pub mod run_dir;
pub(crate) mod slot;
pub(crate) mod stream;
pub(crate) mod tls_records;
pub(crate) mod udp;
