//! The daemon's periodic work: deferred publications, renewals, and changes to the host's network settings.

use std::convert::Infallible;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_daemon::file_watch::{self, FileVersions};
use nova_local::home::Home;
use nova_local::trash;
use nova_local_api::Error;
use tokio::task::JoinSet;

use super::inputs::{HOSTS, RESOLV_CONF};
use super::node::{Node, SUPERVISOR_TIMEOUT};
use super::publisher::Publisher;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for due renewals. It is measured on the wall clock, which keeps running during a suspend.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);
/// A failed write is retried in every round, and must not fill the log.
const LOG_INTERVAL: Duration = Duration::from_secs(600);

pub(super) async fn run(node: Arc<Node>, pid_file: File) -> Infallible {
    let home = node.home.clone();
    tokio::task::spawn_blocking(move || empty_trash(&home));

    let mut host_files = host_file_versions();
    let mut last_renewal = SystemTime::now();
    let mut last_logged: Option<Instant> = None;
    let mut flushes = JoinSet::new();

    loop {
        if pid_file.metadata().is_ok_and(|metadata| metadata.nlink() == 0) {
            abort(&node);
        }

        let previous_files = std::mem::replace(&mut host_files, host_file_versions());
        // An error means that the clock was set back.
        let is_renewal_due = !last_renewal.elapsed().is_ok_and(|age| age < RENEWAL_INTERVAL);
        if is_renewal_due {
            last_renewal = SystemTime::now();
        }

        for publisher in node.publishers() {
            if is_renewal_due || host_files != previous_files {
                publisher.invalidate();
            }
            if publisher.needs_flush() {
                flushes.spawn(flush(Arc::clone(&node), publisher));
            }
        }

        tokio::time::sleep(CHECK_INTERVAL).await;
        while let Some(result) = flushes.try_join_next() {
            if let Ok(Err(error)) = result
                && last_logged.is_none_or(|logged| logged.elapsed() > LOG_INTERVAL)
            {
                last_logged = Some(Instant::now());
                tracing::warn!(%error, "failed to publish the rules");
            }
        }
    }
}

fn host_file_versions() -> FileVersions {
    file_watch::versions([HOSTS.into(), RESOLV_CONF.into()])
}

async fn flush(node: Arc<Node>, publisher: Arc<Publisher>) -> Result<(), Error> {
    publisher.flush(|| node.snapshot(), SUPERVISOR_TIMEOUT).await
}

fn empty_trash(home: &Home) {
    if let Err(error) = trash::empty(home) {
        tracing::warn!("{error}");
    }
}

/// Kills all processes of a node whose state directory was deleted, since no command can reach them any more.
fn abort(node: &Node) -> ! {
    let guests = node.agent.pod_statuses().into_iter().flat_map(|pod| pod.pids).map(|(_, pid)| pid);
    let supervisors = node.agent.supervisors().into_iter().map(|supervisor| supervisor.pid);

    for pid in guests.chain(supervisors).filter(|pid| *pid != 0) {
        let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
    }
    std::process::exit(0)
}
