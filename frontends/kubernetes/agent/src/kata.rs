//! Follows the node's Kata installation, and reports in the node's status whether the class `nova` works.
//!
//! `AF_VSOCK` is not namespaced and may be unavailable, so the supervisors listen on it only once the node has had a
//! usable Kata. When that first happens, the agent restarts, and replaces the supervisors as in an upgrade. They keep
//! listening if Kata disappears, as it does during its own upgrade, because its pods keep running.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use nix::sys::signal::{Signal, raise};
use nova_kube_api::node_config::NodeConfigStatus;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::install::kata::{self, HANDLER_DIR, Installation, KataOptions};
use crate::read_only::ReadOnlyMounts;
use crate::{host, paths};

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the handler and `kataProblem` up to date.
pub(crate) struct KataMonitor {
    options: KataOptions,
    status: watch::Sender<NodeConfigStatus>,
    vsock: Vsock,
}

/// Whether the supervisors listen on `AF_VSOCK`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Vsock {
    Disabled,
    /// Supervisors that started without it may still be running.
    Enabling,
    Enabled,
}

impl KataMonitor {
    /// Examines the node, and points the handler to this agent's release.
    pub(crate) async fn start(options: KataOptions, status: watch::Sender<NodeConfigStatus>) -> Self {
        let mut monitor = Self { options, status, vsock: Vsock::Enabled };
        if kata::is_configured(Path::new(HANDLER_DIR)) {
            monitor.refresh().await;
            return monitor;
        }

        match monitor.on_host(detect).await {
            Ok(_) => {
                monitor.vsock = Vsock::Enabling;
                monitor.report("the supervisors are being prepared for Kata");
            }
            Err(error) => {
                monitor.vsock = Vsock::Disabled;
                monitor.report(&format!("{error:#}"));
            }
        }
        monitor
    }

    /// Returns whether the supervisors must listen on `AF_VSOCK`. This does not change while the agent runs.
    pub(crate) fn needs_vsock(&self) -> bool {
        self.vsock != Vsock::Disabled
    }

    /// Polls the installation. `upgrade` is `None` once all supervisors have this agent's configuration.
    pub(crate) async fn run(self, upgrade: watch::Receiver<Option<String>>) -> Infallible {
        loop {
            sleep(POLL_INTERVAL).await;

            let is_upgrading = upgrade.borrow().is_some();
            match self.vsock {
                Vsock::Disabled => self.restart_if_usable().await,
                Vsock::Enabling if is_upgrading => {}
                Vsock::Enabling | Vsock::Enabled => self.refresh().await,
            }
        }
    }

    async fn restart_if_usable(&self) {
        if let Err(error) = self.on_host(detect).await {
            self.report(&format!("{error:#}"));
            return;
        }

        tracing::info!("Kata has been installed; restarting to prepare the supervisors for it");
        if let Err(error) = raise(Signal::SIGTERM) {
            self.report(&format!("the agent failed to restart: {error}; delete its pod"));
        }
    }

    async fn refresh(&self) {
        match self.on_host(configure).await {
            Ok(()) => self.report(""),
            Err(error) => self.report(&format!("{error:#}")),
        }
    }

    async fn on_host<T: Send + 'static>(&self, work: fn(&KataOptions) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let options = self.options.clone();
        spawn_blocking(move || host::run(|| work(&options))).await??
    }

    fn report(&self, problem: &str) {
        if self.status.borrow().kata_problem == problem {
            return;
        }

        self.status.send_modify(|status| problem.clone_into(&mut status.kata_problem));
        match unavailable_message(&self.status.borrow()) {
            Some(message) => tracing::warn!("{message}"),
            None => tracing::info!("class nova is available"),
        }
    }
}

/// Explains why the node cannot start Kata pods, if it cannot.
pub(crate) fn unavailable_message(status: &NodeConfigStatus) -> Option<String> {
    match status.kata_problem.as_str() {
        "" => None,
        problem => Some(format!("class nova is unavailable: {problem}")),
    }
}

fn detect(options: &KataOptions) -> anyhow::Result<Installation> {
    let installation = options.detect()?;
    kata::check_devices()?;
    nova_launcher::check_kata_users()?;
    Ok(installation)
}

fn configure(options: &KataOptions) -> anyhow::Result<()> {
    // Kata names the mount after the link's target.
    let release = Path::new(paths::CURRENT_RELEASE).canonicalize().context("failed to find the release")?;
    let installation = detect(options)?;

    let release = ReadOnlyMounts::new(paths::READ_ONLY).add_release(&release)?;
    installation.configure(Path::new(HANDLER_DIR), &release)
}
