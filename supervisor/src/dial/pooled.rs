//! An upstream connection that is checked out of its pool for one exchange.

use std::rc::Rc;

use super::http::HttpUpstream;
use super::pool::Pool;
use crate::conn::body::ReturnToPool;
use crate::reason::Reason;

/// Returns a connection to its pool after a successful exchange.
pub struct PooledUpstream {
    upstream: HttpUpstream,
    pool: Rc<Pool>,
}

impl PooledUpstream {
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
