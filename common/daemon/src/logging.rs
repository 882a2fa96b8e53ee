//! Diagnostic logging to stderr, as text or JSON. Audit records are written separately.
//!
//! `RUST_LOG` selects the events and `NOVA_LOG_FORMAT` the format. Both are environment variables so that the daemons
//! started by the node agent inherit them. See `docs/reference/logging.md`.

use std::env;
use std::fmt::Write as _;
use std::io::{self, Write};

use thiserror::Error;
use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::filter::{ParseError, filter_fn};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};
use tracing_subscriber::{EnvFilter, fmt};

/// A failure to set up logging.
#[derive(Debug, Error)]
pub enum LoggingError {
    /// `NOVA_LOG_FORMAT` has an unknown value.
    #[error("invalid NOVA_LOG_FORMAT {0:?}: use \"text\" or \"json\"")]
    Format(String),
    /// `RUST_LOG` cannot be parsed.
    #[error("invalid RUST_LOG: {0}\nuse a filter such as \"debug\" or \"info,nova_supervisor::dial=debug\"")]
    Filter(ParseError),
    /// A global subscriber is already installed.
    #[error("failed to initialize logging: {0}")]
    Install(TryInitError),
}

/// Installs the global `tracing` subscriber, which also receives records from the `log` crate.
pub fn init() -> Result<(), LoggingError> {
    let var = |name, default: &str| {
        let value = env::var_os(name).filter(|value| !value.is_empty());
        value.map_or_else(|| default.to_owned(), |value| value.to_string_lossy().into_owned())
    };
    let subscriber = subscriber(&var("RUST_LOG", "info"), &var("NOVA_LOG_FORMAT", "text"), io::stderr)?;
    subscriber.try_init().map_err(LoggingError::Install)
}

fn subscriber<W: Write>(
    filter: &str,
    format: &str,
    output: impl Fn() -> W + Send + Sync + 'static,
) -> Result<impl Subscriber + Send + Sync + 'static, LoggingError> {
    let filter = EnvFilter::builder().parse(filter).map_err(LoggingError::Filter)?;
    let layer = fmt::layer()
        .with_writer(move || EscapingWriter(output()))
        .with_ansi(false)
        // Otherwise a failed write is reported on stderr, and a failure of that report panics.
        .log_internal_errors(false);

    let layer: Box<dyn tracing_subscriber::Layer<_> + Send + Sync> = match format {
        "text" => Box::new(layer),
        "json" => Box::new(layer.json().flatten_event(true).with_current_span(false)),
        other => return Err(LoggingError::Format(other.to_owned())),
    };
    Ok(tracing_subscriber::registry().with(layer).with(filter).with(filter_fn(is_safe_to_log)))
}

/// Rejects the debug and trace output of dependencies, whatever `RUST_LOG` asks for.
///
/// That output quotes protocol data. For example, h2 logs a malformed `:path` with its query string, and the debug data
/// of GOAWAY frames. Any release can add more, so none is exempt.
fn is_safe_to_log(metadata: &Metadata<'_>) -> bool {
    *metadata.level() <= Level::INFO || metadata.target().starts_with("nova_")
}

/// A writer that keeps each event on one line and free of terminal escape sequences.
///
/// The `fmt` layer passes one whole event to each `write`. The `\uXXXX` form is also valid inside a JSON string, where
/// serde_json escapes only the C0 controls.
struct EscapingWriter<W>(W);

impl<W: Write> Write for EscapingWriter<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event.strip_suffix(b"\n").unwrap_or(event));
        let mut line = String::with_capacity(event.len());
        for char in text.chars() {
            // The ranges hold the Unicode line separators and bidirectional overrides.
            if char.is_control() || matches!(char, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
                // Writing to a `String` cannot fail.
                let _ = write!(line, "\\u{:04x}", u32::from(char));
            } else {
                line.push(char);
            }
        }

        line.push('\n');
        self.0.write_all(line.as_bytes()).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use tracing::level_filters::LevelFilter;

    use super::*;

    const HOSTILE: &str = "a\nINFO forged\r\x1b[2J\u{9b}\x7f\u{2028}\u{202e}";

    fn capture(filter: &str, format: &str, log: impl FnOnce()) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let handle = file.reopen().unwrap();
        let subscriber = subscriber(filter, format, move || handle.try_clone().unwrap()).unwrap();
        tracing::subscriber::with_default(subscriber, log);
        std::fs::read_to_string(file.path()).unwrap()
    }

    #[test]
    fn escapes_untrusted_text() {
        let log = || tracing::info_span!("s", a = %HOSTILE).in_scope(|| tracing::info!(b = %HOSTILE, "{HOSTILE}"));
        let [text, json] = ["text", "json"].map(|format| capture("info", format, log));
        for output in [&text, &json] {
            let line = output.strip_suffix('\n').unwrap();
            assert!(line.bytes().all(|byte| matches!(byte, b' '..=b'~')), "{line:?}");
            assert_eq!(line.matches("forged").count(), 3, "{line}");
        }

        let event: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!([&event["message"], &event["b"], &event["spans"][0]["a"]], [HOSTILE; 3]);
    }

    #[test]
    fn caps_dependencies_at_info() {
        let output = capture("trace,h2=trace", "text", || {
            let _span = tracing::debug_span!(target: "h2::codec", "hidden").entered();
            tracing::debug!(target: "h2::server", "hidden");
            tracing::info!(target: "h2::server", "shown");
            tracing::trace!("shown");
        });
        assert!(output.matches("shown").count() == 2 && !output.contains("hidden"), "{output}");
    }

    /// The hint lets `debug_span!` return after one atomic load.
    #[test]
    fn reports_max_level() {
        assert_eq!(subscriber("info", "text", io::sink).unwrap().max_level_hint(), Some(LevelFilter::INFO));
    }
}
