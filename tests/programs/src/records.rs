//! Event log of a lab program: one JSON value per event, held in memory (guests) or appended to a file (host
//! programs).

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use serde_json::Value;

/// A shared event log. Cheap to clone.
#[derive(Clone, Default)]
pub struct Records {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    events: Vec<Value>,
    file: Option<File>,
}

impl Records {
    /// Creates a log that appends each event to `path` as a JSON line, or holds it in memory if there is no path.
    pub fn with_file(path: Option<&Path>) -> std::io::Result<Self> {
        let file = path.map(|path| OpenOptions::new().create(true).append(true).open(path)).transpose()?;
        Ok(Self { inner: Arc::new(Mutex::new(Inner { events: Vec::new(), file })) })
    }

    /// Adds an event. Write errors are printed to stderr, and any test that depends on the file will then fail.
    pub fn push(&self, event: Value) {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(file) = &mut inner.file else { return inner.events.push(event) };

        if let Err(error) = file.write_all(format!("{event}\n").as_bytes()) {
            eprintln!("failed to write record: {error}");
        }
    }

    /// Returns the events in memory.
    pub fn all(&self) -> Vec<Value> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner).events.clone()
    }
}
