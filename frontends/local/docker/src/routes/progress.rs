//! The JSON messages with which pulls and builds respond.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use axum::response::Response;
use serde::Serialize;
use serde_json::json;

use crate::error::Result;
use crate::http::{self, BodySender, JSON};

/// A stream of messages. As a [`Write`], it sends the output of a build.
pub(super) struct Progress<'a> {
    body: &'a BodySender,
    has_started: AtomicBool,
}

/// Responds with the messages of `task`. As under Docker, a failure after the first message is also a message.
pub(super) fn respond(task: impl FnOnce(&Progress<'_>) -> Result<()> + Send + 'static) -> Result<Response> {
    http::try_stream(JSON, move |body| {
        let progress = Progress { body, has_started: AtomicBool::new(false) };
        match task(&progress) {
            Err(error) if progress.has_started.load(Ordering::Relaxed) => {
                // The API types lack the deprecated `error`, which docker-py reads.
                let message = error.to_string();
                Ok(body.send_json(&json!({"error": message, "errorDetail": {"message": message}}))?)
            }
            result => result,
        }
    })
}

impl Progress<'_> {
    pub(super) fn send(&self, message: &impl Serialize) -> io::Result<()> {
        self.has_started.store(true, Ordering::Relaxed);
        self.body.send_json(message)
    }

    pub(super) fn print(&self, text: impl Into<String>) -> io::Result<()> {
        self.send(&json!({"stream": text.into()}))
    }
}

impl Write for &Progress<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.print(String::from_utf8_lossy(data))?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.body.check_open()
    }
}
