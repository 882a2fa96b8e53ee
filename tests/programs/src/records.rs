//! Event log of a lab program: one JSON value per event, held in memory (guests) and optionally appended to a file
//! (host programs).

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
    /// Creates a log that also appends each event to `path` as a JSON line, if a path is given.
    pub fn with_file(path: Option<&Path>) -> std::io::Result<Self> {
        let file = path.map(|path| OpenOptions::new().create(true).append(true).open(path)).transpose()?;
        Ok(Self { inner: Arc::new(Mutex::new(Inner { events: Vec::new(), file })) })
    }

    /// Adds an event. Write errors are printed to stderr, and any test that depends on the file will then fail.
    pub fn push(&self, event: Value) {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(file) = &mut inner.file
            && let Err(error) = writeln!(file, "{event}")
        {
            eprintln!("failed to write record: {error}");
        }
        inner.events.push(event);
    }

    /// Returns all events recorded so far.
    pub fn all(&self) -> Vec<Value> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner).events.clone()
    }
}
