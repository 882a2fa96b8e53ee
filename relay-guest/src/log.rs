//! Logging for the long-running guest programs.

/// Installs a `tracing` subscriber that writes to stderr.
pub fn to_stderr() {
    tracing_subscriber::fmt()
        .with_max_level(tracing::Level::INFO)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        // Drop a line that cannot be written instead of panicking.
        .log_internal_errors(false)
        .init();
}
