//! The programs that run inside a guest alongside the app.
//!
//! `nova-init` prepares the guest and supervises its processes. `nova-relay` proxies between the app's sockets and the
//! single link to the host. `nova-shim` forwards the app's syscalls to the node for a decision.
//!
//! ```text
//!  app --HTTP_PROXY / SOCKS5--> 127.0.0.1:3128  \                      / host port 15001 (slot A)
//!  app --db.t.nova:5432-------> 127.0.1.1:5432   > nova-relay == link <  host port 15002 (slot B)
//!  app --unix-----------------> egress.sock     |                     |
//!  app --ping, capture--------> tun0            |                     |
//!  app <------------------------ 127.0.0.1:8080  /                      \ guest port 15080 <-- supervisor
//! ```
//!
//! The relay has no TLS, policy or HTTP parser, and holds no secret except the boot token. It trusts neither the app
//! nor data from the link: every wait for a peer has a timeout, and every size and count is bounded. It never
//! establishes identity, which the host derives from the link itself.
//!
//! Start reading at [`relay`], then [`init`] and [`shim`].

pub mod config;
pub mod init;
pub mod relay;
pub mod shim;
mod sys;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Installs a `tracing` subscriber that writes to stderr.
pub fn init_logging() {
    tracing_subscriber::fmt()
        .with_max_level(tracing::Level::INFO)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        // Drop a line that cannot be written instead of panicking.
        .log_internal_errors(false)
        .init();
}

/// Locks `mutex`, ignoring poisoning.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
