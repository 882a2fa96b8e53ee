//! What ends a connection before its peers do.

use crate::reason::Reason;

/// What happened to a connection from outside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionEvent {
    /// Another policy is active, or the connection has reached its lifetime: decide again.
    PolicyChanged,
    /// Finish what is open, take nothing new.
    Draining,
    /// The caller's certificate has ended, or somebody else needs its place: finish what is open, take nothing new.
    Shutdown(Reason),
    /// The caller's identity counts no more, or its connection has held too much memory for too long: end now.
    Abort(Reason),
    /// The connection has reached its greatest age: finish what is open, take nothing new.
    LifetimeExpired,
    /// End now.
    Closed,
}
