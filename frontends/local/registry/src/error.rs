//! The error of a failed pull.

use std::io;

use nova_daemon::terminal::escape;
use nova_local::home::Home;

/// Bounds the text from an image or a registry in a message.
const MAX_CAUSE_LEN: usize = 600;

/// A failed pull.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct PullError {
    pub kind: PullErrorKind,
    pub(crate) message: String,
}

/// The causes that callers distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PullErrorKind {
    InvalidName,
    NotFound,
    /// Many registries also report a missing repository in this way.
    Denied,
    Other,
}

impl PullError {
    pub(crate) fn new(home: &Home, reference: &str, error: &anyhow::Error) -> Self {
        let kind = error.downcast_ref::<Self>().map_or(PullErrorKind::Other, |cause| cause.kind);
        let cause = if is_disk_full(error) {
            format!("no space left in {}; free some with `nova rmi`", home.dir().display())
        } else {
            describe(error)
        };

        Self { kind, message: format!("failed to pull {}: {cause}", escape(reference)) }
    }
}

/// Escapes all of an error, because any part may quote an image or a registry.
pub fn describe(error: &anyhow::Error) -> String {
    printable(&format!("{error:#}"), MAX_CAUSE_LEN)
}

/// Escapes `text`, which makes it ASCII, and shortens it to `max_len` characters.
pub(crate) fn printable(text: &str, max_len: usize) -> String {
    let escaped = escape(text);
    if escaped.len() <= max_len { escaped } else { format!("{}...", &escaped[..max_len - 3]) }
}

pub(crate) fn is_disk_full(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<io::Error>());
    causes.any(|cause| matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
}
