//! Output that hyper cannot send, spliced into its writes: interim (1xx) responses and trailers not declared in a
//! `Trailer` header.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};

use http::{HeaderMap, Response};

/// A queue of such output, filled by the services behind a server-side validator.
#[derive(Debug, Clone, Default)]
pub struct InsertQueue(Arc<QueueState>);

#[derive(Debug, Default)]
struct QueueState {
    /// Whether anything is queued. Lets most writes skip the lock.
    has_pending: AtomicBool,
    pending: Mutex<PendingOutput>,
}

#[derive(Debug, Default)]
struct PendingOutput {
    interim: Vec<u8>,
    trailers: Vec<u8>,
}

impl InsertQueue {
    /// Queues an interim response to be sent immediately, ahead of the pending final response.
    pub fn push_interim(&self, response: &Response<()>) {
        let status = response.status();
        let line = format!("HTTP/1.1 {} {}\r\n", status.as_str(), status.canonical_reason().unwrap_or_default());
        self.with_pending(|pending| {
            pending.interim.extend_from_slice(line.as_bytes());
            write_fields(&mut pending.interim, response.headers());
            pending.interim.extend_from_slice(b"\r\n");
        });
    }

    /// Queues trailers for the end of the current chunked response.
    pub fn trailers(&self, trailers: &HeaderMap) {
        self.with_pending(|pending| {
            pending.trailers.clear();
            write_fields(&mut pending.trailers, trailers);
        });
    }

    #[inline]
    pub(crate) fn has_pending(&self) -> bool {
        self.0.has_pending.load(Relaxed)
    }

    pub(crate) fn take_interim(&self) -> Vec<u8> {
        self.with_pending(|pending| std::mem::take(&mut pending.interim))
    }

    pub(crate) fn has_trailers(&self) -> bool {
        self.has_pending() && self.with_pending(|pending| !pending.trailers.is_empty())
    }

    pub(crate) fn take_trailers(&self) -> Vec<u8> {
        self.with_pending(|pending| std::mem::take(&mut pending.trailers))
    }

    fn with_pending<T>(&self, f: impl FnOnce(&mut PendingOutput) -> T) -> T {
        let mut pending = self.0.pending.lock().unwrap_or_else(PoisonError::into_inner);
        let result = f(&mut pending);
        self.0.has_pending.store(!pending.interim.is_empty() || !pending.trailers.is_empty(), Relaxed);
        result
    }
}

fn write_fields(bytes: &mut Vec<u8>, fields: &HeaderMap) {
    for (name, value) in fields {
        for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
            bytes.extend_from_slice(part);
        }
    }
}
