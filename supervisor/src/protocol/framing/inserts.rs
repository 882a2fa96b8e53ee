//! Bytes that go out between those of hyper, since hyper cannot send them: interim answers, and trailers that no head
//! has announced.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};

use http::{HeaderMap, Response};

/// Where the services behind a server's gate leave such bytes.
#[derive(Debug, Clone, Default)]
pub struct InsertQueue(Arc<QueueState>);

#[derive(Debug, Default)]
struct QueueState {
    /// Whether anything waits, so that most writes take no lock.
    has_pending: AtomicBool,
    pending: Mutex<PendingOutput>,
}

#[derive(Debug, Default)]
struct PendingOutput {
    interim: Vec<u8>,
    trailers: Vec<u8>,
}

impl InsertQueue {
    /// Sends an interim answer at once, before the answer that is due.
    pub fn push_interim(&self, response: &Response<()>) {
        let status = response.status();
        let line = format!("HTTP/1.1 {} {}\r\n", status.as_str(), status.canonical_reason().unwrap_or_default());
        self.with_pending(|pending| {
            pending.interim.extend_from_slice(line.as_bytes());
            write_fields(&mut pending.interim, response.headers());
            pending.interim.extend_from_slice(b"\r\n");
        });
    }

    /// Sends trailers at the end of the chunked answer that is under way.
    pub fn trailers(&self, trailers: &HeaderMap) {
        self.with_pending(|pending| {
            pending.trailers.clear();
            write_fields(&mut pending.trailers, trailers);
        });
    }

    pub(super) fn has_pending(&self) -> bool {
        self.0.has_pending.load(Relaxed)
    }

    pub(super) fn take_interim(&self) -> Vec<u8> {
        self.with_pending(|pending| std::mem::take(&mut pending.interim))
    }

    pub(super) fn has_trailers(&self) -> bool {
        self.has_pending() && self.with_pending(|pending| !pending.trailers.is_empty())
    }

    pub(super) fn take_trailers(&self) -> Vec<u8> {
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
