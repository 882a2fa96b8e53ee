//! Bytes that go out between those of hyper, since hyper cannot send them: interim answers, and trailers that no head
//! has announced.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};

use http::{HeaderMap, Response};

/// Where the services behind a server's gate leave such bytes.
#[derive(Debug, Clone, Default)]
pub struct Inserts(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// Whether anything waits, so that most writes take no lock.
    any: AtomicBool,
    waiting: Mutex<Waiting>,
}

#[derive(Debug, Default)]
struct Waiting {
    interim: Vec<u8>,
    trailers: Vec<u8>,
}

impl Inserts {
    /// Sends an interim answer at once, before the answer that is due.
    pub fn interim(&self, answer: &Response<()>) {
        let status = answer.status();
        let line = format!("HTTP/1.1 {} {}\r\n", status.as_str(), status.canonical_reason().unwrap_or_default());
        self.with(|waiting| {
            waiting.interim.extend_from_slice(line.as_bytes());
            write_fields(&mut waiting.interim, answer.headers());
            waiting.interim.extend_from_slice(b"\r\n");
        });
    }

    /// Sends trailers at the end of the chunked answer that is under way.
    pub fn trailers(&self, trailers: &HeaderMap) {
        self.with(|waiting| {
            waiting.trailers.clear();
            write_fields(&mut waiting.trailers, trailers);
        });
    }

    pub(super) fn any(&self) -> bool {
        self.0.any.load(Relaxed)
    }

    pub(super) fn take_interim(&self) -> Vec<u8> {
        self.with(|waiting| std::mem::take(&mut waiting.interim))
    }

    pub(super) fn has_trailers(&self) -> bool {
        self.any() && self.with(|waiting| !waiting.trailers.is_empty())
    }

    pub(super) fn take_trailers(&self) -> Vec<u8> {
        self.with(|waiting| std::mem::take(&mut waiting.trailers))
    }

    fn with<T>(&self, change: impl FnOnce(&mut Waiting) -> T) -> T {
        let mut waiting = self.0.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = change(&mut waiting);
        self.0.any.store(!waiting.interim.is_empty() || !waiting.trailers.is_empty(), Relaxed);
        changed
    }
}

fn write_fields(bytes: &mut Vec<u8>, fields: &HeaderMap) {
    for (name, value) in fields {
        for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
            bytes.extend_from_slice(part);
        }
    }
}
