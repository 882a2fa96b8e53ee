//! A connection of a pool while an exchange goes on over it.

use std::rc::Rc;

use super::http::HttpUpstream;
use super::pool::Pool;
use crate::conn::body::ReturnToPool;
use crate::reason::Reason;

/// Gives a connection back to its pool when the exchange ended as it should.
pub struct PooledUpstream {
    upstream: HttpUpstream,
    pool: Rc<Pool>,
}

impl PooledUpstream {
    /// A lease of a connection that came from, or will go to, `pool`.
    #[must_use]
    pub fn new(upstream: HttpUpstream, pool: Rc<Pool>) -> Box<Self> {
        Box::new(Self { upstream, pool })
    }
}

impl ReturnToPool for PooledUpstream {
    fn failure_reason(&self) -> (Reason, &'static str) {
        self.upstream.failure_reason()
    }

    fn return_to_pool(self: Box<Self>) {
        self.pool.put(self.upstream);
    }
}
