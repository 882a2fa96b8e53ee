//! Shutdown signals.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// A listener for the signals that shut down the process.
pub struct ShutdownSignal {
    signals: [Signal; 3],
    /// Handling `SIGXFSZ` turns an exceeded file size limit into a write error, like a full disk, instead of killing
    /// the process.
    _sigxfsz: Signal,
}

impl ShutdownSignal {
    /// Installs the signal handlers. `SIGHUP` is ignored, because files are reloaded automatically.
    pub fn install() -> io::Result<Self> {
        tokio::spawn(ignore_hangups(signal(SignalKind::hangup())?));
        // The default action of `SIGQUIT` is a core dump, which would contain keys.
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

/// Ignores `SIGHUP`, so that neither a closed terminal nor a reload request stops the process.
async fn ignore_hangups(mut hangup: Signal) {
    while hangup.recv().await.is_some() {
        tracing::info!(
            "ignoring SIGHUP: files are reloaded and logs reopened automatically; use SIGTERM to stop this process"
        );
    }
}
