//! The process as a whole: the log for people, and when it has to end.

use std::io::{self, IsTerminal};

use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing_subscriber::EnvFilter;

/// Writes what the program tells people to standard error. `RUST_LOG` chooses how much; audit lines are not part of it.
///
/// # Errors
/// When something else was set up before.
pub fn log_to_stderr() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(io::stderr)
        // A file or a collector has no use for colours.
        .with_ansi(io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()))
        // If a line cannot be written, the library would report that on the same stream, and panic if that fails too.
        .log_internal_errors(false)
        .try_init()
}

/// The signals that end the process, watched.
pub struct ShutdownSignal {
    signals: [Signal; 3],
    /// A signal that is watched does not end the process: a file that may not grow is a write error, as a full disk is.
    _sigxfsz: Signal,
}

impl ShutdownSignal {
    /// Watches from now on. SIGHUP changes nothing: all files are followed anyway.
    ///
    /// # Errors
    /// Those of sigaction(2).
    pub fn install() -> io::Result<Self> {
        tokio::spawn(ignore_hangups(signal(SignalKind::hangup())?));
        // The default of SIGQUIT is a dump of memory, which holds keys.
        let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::quit()];
        let [interrupt, terminate, quit] = kinds.map(signal);
        Ok(Self {
            signals: [interrupt?, terminate?, quit?],
            _sigxfsz: signal(SignalKind::from_raw(nix::libc::SIGXFSZ))?,
        })
    }

    /// Waits for SIGINT, SIGTERM or SIGQUIT.
    pub async fn wait(&mut self) {
        let [interrupt, terminate, quit] = &mut self.signals;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = quit.recv() => {}
        }
    }
}

/// A terminal that closes, or a tool that wants files read again, is no reason to end.
async fn ignore_hangups(mut hangup: Signal) {
    while hangup.recv().await.is_some() {
        tracing::info!("SIGHUP changes nothing: files and logs are followed by themselves; SIGTERM ends this process");
    }
}
