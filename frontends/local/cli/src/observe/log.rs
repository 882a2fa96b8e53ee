//! Opens the node's audit logs.

use std::time::Duration;

use nova_daemon::audit::LogReader;
use nova_local::admin::{self, Instance};
use nova_local::home::Home;
use nova_proto::admin::supervisor::{ConnectionView, Request};

const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn open_all(home: &Home) -> anyhow::Result<Vec<LogReader>> {
    let logs: Result<_, _> = admin::audit_logs(home).into_iter().map(LogReader::open).collect();
    Ok(logs?)
}

/// Like [`open_all`], once the supervisors have written the records of all calls that have ended.
pub(super) fn open_flushed(home: &Home) -> anyhow::Result<Vec<LogReader>> {
    let live = admin::live_workloads(home);
    for instance in admin::instances(home) {
        flush(&instance, |name| live.as_ref().is_some_and(|live| !live.contains(name)))?;
    }
    open_all(home)
}

/// Waits until the supervisor has written its queued records, including the last ones of finished workloads. Each
/// record is queued by the time its connection ends.
pub(super) fn flush(instance: &Instance, has_finished: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    // A supervisor that does not respond has exited, and has flushed its log if it could.
    admin::poll(CLOSE_TIMEOUT, || {
        let open: Vec<ConnectionView> = instance.query(&Request::Connections).unwrap_or_default();
        let are_closed = open.iter().all(|connection| !has_finished(&connection.workload));
        anyhow::Ok(are_closed.then_some(()))
    })?;

    instance.query::<bool>(&Request::FlushAudit);
    Ok(())
}

/// Adds the logs that have appeared since [`open_all`]. A dedicated supervisor brings its own.
pub(super) fn open_added(home: &Home, logs: &mut Vec<LogReader>) {
    for path in admin::audit_logs(home) {
        if logs.iter().all(|log| log.path() != path) {
            logs.push(LogReader::from_start(path));
        }
    }
}
