//! Tells the user of a session about denied calls. A denied connection looks as if the server were down, and many apps
//! hide the body of a 403 response.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use nova_audit::{Field, Phase, Reason, Verdict};
use nova_daemon::audit::LogReader;
use nova_local::admin::{self, Instance};
use nova_local::home::Home;
use nova_local_api::Workload;
use nova_proto::admin::supervisor::Request;

use super::event::Event;
use super::log;
use crate::output;

const PREFIX: &str = "nova: policy denied ";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum notices in one session, so that a port scan does not bury the app's output.
const MAX_NOTICES: usize = 20;

/// The calls of one workload that have been denied since this value was created.
pub(crate) struct DenialNotices {
    home: Home,
    workload: Workload,
    logs: Vec<LogReader>,
    /// The calls that have had their notice.
    reported: BTreeSet<String>,
}

/// A thread that prints notices until this is dropped.
pub(crate) struct NoticePrinter {
    _stop: Sender<Infallible>,
}

impl DenialNotices {
    /// Skips unreadable logs, which must not disturb the session. `nova observe` reports them.
    pub(crate) fn open(home: &Home, workload: &Workload) -> Self {
        let logs = admin::audit_logs(home).into_iter().filter_map(|path| LogReader::open(path).ok()).collect();
        Self { home: home.clone(), workload: workload.clone(), logs, reported: BTreeSet::new() }
    }

    /// Prints the notices so far.
    pub(crate) fn print(mut self) {
        Instance::serving(&self.home, &self.workload).query::<bool>(&Request::FlushAudit);
        for notice in self.poll() {
            output::note(&notice);
        }
    }

    /// Prints notices as they arrive.
    pub(crate) fn follow(self) -> NoticePrinter {
        let (stop, stopped) = mpsc::channel();
        thread::spawn(move || self.print_until(&stopped));
        NoticePrinter { _stop: stop }
    }

    fn print_until(mut self, stopped: &Receiver<Infallible>) {
        while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if output::is_screen_managed() {
                continue;
            }

            for notice in self.poll() {
                output::interject(&notice);
            }
        }
    }

    /// Returns the notices since the last call.
    fn poll(&mut self) -> Vec<String> {
        log::open_added(&self.home, &mut self.logs);

        let mut notices = Vec::new();
        for log in &mut self.logs {
            // An unreadable log must not disturb the session. `nova observe` reports it.
            let _ = log.poll(|line| {
                if self.reported.len() < MAX_NOTICES
                    && let Some(event) = denied_call(line, &self.workload)
                    && self.reported.insert(event.call())
                {
                    let end = format!("; see `nova why {}`", event.id());
                    let call = event.brief(output::note_limit() - PREFIX.len() - end.len());
                    notices.push(format!("{PREFIX}{call}{end}"));
                }
            });
        }

        notices
    }
}

fn denied_call(line: &str, workload: &Workload) -> Option<Event> {
    if Field::PodUid.peek(line)? != workload.pod_uid || Field::Verdict.peek_code(line) == Some(Verdict::Allow) {
        return None;
    }

    let event = Event::parse(line)?;
    let is_call = event.is_outbound() && matches!(event.network().phase.known(), Some(Phase::Opaque | Phase::Request));
    let is_denied = matches!(
        event.reason(),
        Some(Reason::NoGrant | Reason::L7Mismatch | Reason::NameForbidden | Reason::AddressForbidden)
    );
    (is_call && is_denied && !event.is_ignored_by(workload)).then_some(event)
}
