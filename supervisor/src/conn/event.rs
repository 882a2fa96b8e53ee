//! Events that close a connection early or trigger its re-authorization.

use crate::reason::Reason;

/// An external event that affects an open connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionEvent {
    /// The policy has changed or the connection has reached its lifetime. Re-authorize it.
    PolicyChanged,
    /// The endpoint or port is draining. Finish in-flight requests and accept no new ones.
    Draining,
    /// The peer's certificate has expired or the connection is being evicted. Shut down gracefully.
    Shutdown(Reason),
    /// The peer's identity is no longer valid, or the connection has held too much memory for too long. Abort
    /// immediately.
    Abort(Reason),
    /// The connection has reached its maximum lifetime. Shut down gracefully.
    LifetimeExpired,
    /// The endpoint or port has closed. Abort immediately.
    Closed,
}
