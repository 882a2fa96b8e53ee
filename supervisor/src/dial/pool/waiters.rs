//! The requests of one pool whose dials are queued at a connection limit.

use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use tokio::sync::oneshot;

use crate::dial::http::HttpUpstream;
use crate::endpoint::quota::UpstreamQuota;
use crate::limits::dial_queue::Ticket;
use crate::limits::memory;

/// A request that accepts a connection to any address. Dropping it leaves the queue.
pub(super) struct WaitingRequest {
    pub(super) quota: Rc<UpstreamQuota>,
    pub(super) non_retryable: bool,
    pub(super) ticket: Ticket,
}

/// A FIFO queue of requests.
#[derive(Default)]
pub(super) struct Waiters(VecDeque<Waiter>);

struct Waiter {
    request: Weak<WaitingRequest>,
    sender: oneshot::Sender<HttpUpstream>,
}

impl Waiters {
    /// Queues `request`, at the front if `was_first` is set. The receiver resolves with a pooled connection, and may
    /// fail once the ticket is granted.
    pub(super) fn push(&mut self, request: &Rc<WaitingRequest>, was_first: bool) -> oneshot::Receiver<HttpUpstream> {
        let (sender, receiver) = oneshot::channel();
        let index = if was_first { 0 } else { self.0.len() };
        memory::uncharged(|| self.0.insert(index, Waiter { request: Rc::downgrade(request), sender }));
        receiver
    }

    /// Returns the oldest request, after removing those that were cancelled or have started to dial.
    pub(super) fn first(&mut self) -> Option<Rc<WaitingRequest>> {
        loop {
            if let Some(request) = self.0.front()?.request.upgrade()
                && !request.ticket.is_granted()
            {
                return Some(request);
            }
            self.0.pop_front();
        }
    }

    /// Hands out connections in order, until `checkout` finds none.
    pub(super) fn serve(&mut self, checkout: impl Fn(&WaitingRequest) -> Option<HttpUpstream>) {
        while let Some(request) = self.first()
            && let Some(upstream) = checkout(&request)
            && let Some(waiter) = self.0.pop_front()
        {
            // If the request is cancelled first, the connection closes and its capacity goes to the next dial.
            let _ = waiter.sender.send(upstream);
        }
    }
}
