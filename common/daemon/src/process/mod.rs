//! Shutdown and reload signals.

pub mod privileges;
pub mod watchdog;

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
    /// Installs the signal handlers. Also calls [`check_files_on_hangup`].
    pub fn install() -> io::Result<Self> {
        check_files_on_hangup()?;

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

/// Makes `SIGHUP` trigger an immediate check of all watched files, instead of stopping the process.
pub fn check_files_on_hangup() -> io::Result<()> {
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            tracing::info!("received SIGHUP: checking watched files");
            crate::file_watch::check_now();
        }
    });

    Ok(())
}
