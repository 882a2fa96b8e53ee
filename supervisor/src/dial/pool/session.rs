//! Private pools for clients that use NTLM or Negotiate, which authenticate a connection (RFC 4559, section 6).
//!
//! The pool is chosen before the first token is sent, so no shared connection ever carries one, in any HTTP version.
//! A callee's supervisor sees that token on a connection of its own, and does the same towards the app.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use super::{EgressPool, Pool, Sharing};
use crate::protocol::headers::authenticates_connection;
use crate::protocol::message::Headers;

/// Below the two minutes of IIS. The client must log in again after its connection has closed.
pub(super) const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(100);
/// Longer than for other connections, because expiry may interrupt a handshake.
const SESSION_MAX_AGE: Duration = Duration::from_hours(1);

/// The session pools of one client connection, by the pool that each replaces. They close with that connection.
#[derive(Default)]
pub(crate) struct SessionPools(RefCell<BTreeMap<*const Pool, Session>>);

struct Session {
    /// Keeps the replaced pool registered, and its address unique.
    _replaced: Rc<Pool>,
    pool: Rc<Pool>,
}

impl SessionPools {
    /// Returns the pool for a request with these final headers. This is `usual` until the client starts to log in.
    pub(crate) fn select(&self, usual: Rc<Pool>, headers: &impl Headers) -> Rc<Pool> {
        let mut sessions = self.0.borrow_mut();
        let key = Rc::as_ptr(&usual);
        if let Some(session) = sessions.get(&key) {
            return Rc::clone(&session.pool);
        }
        if !authenticates_connection(headers) {
            return usual;
        }

        // A session without requests or connections has no login left.
        sessions.retain(|_, session| Rc::strong_count(&session.pool) > 1 || !session.pool.is_empty());

        let pool = Rc::new(usual.new_session());
        sessions.insert(key, Session { _replaced: usual, pool: Rc::clone(&pool) });
        pool
    }
}

impl Pool {
    /// Returns whether the pool's connections may be logged in.
    pub(crate) fn is_session(&self) -> bool {
        self.sharing == Sharing::Session
    }

    fn new_session(&self) -> Self {
        // The dial chooses a replica, and later requests stay with it.
        let egress = self.egress.clone().map(|egress| EgressPool { is_balanced: false, ..egress });

        Self {
            egress,
            sharing: Sharing::Session,
            max_age: SESSION_MAX_AGE,
            http1_fallback: self.http1_fallback.clone(),
            ..Self::new(&self.active_pools, &self.pod, self.generation, self.protocol, self.limits)
        }
    }
}
