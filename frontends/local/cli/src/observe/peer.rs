//! Follows the failed connections of one client, which sees only a reset.

use std::collections::BTreeMap;

use nova_audit::Field;
use nova_daemon::audit::LogReader;
use nova_local::home::Home;
use nova_local_api::Workload;

use super::event::Event;
use super::log;
use super::remedy::{Deployment, explanation};

/// The audit logs, filtered by the client's identity.
pub(crate) struct PeerFailures {
    logs: Vec<LogReader>,
    peer: String,
}

impl PeerFailures {
    pub(crate) fn open(home: &Home, peer: &str) -> anyhow::Result<Self> {
        Ok(Self { logs: log::open_all(home)?, peer: peer.to_owned() })
    }

    /// Explains the failures since the last call, once per cause.
    pub(crate) fn poll(&mut self, callee: &Workload) -> anyhow::Result<Vec<String>> {
        let mut causes = BTreeMap::new();
        for log in &mut self.logs {
            log.poll(|line| {
                if Field::Peer.peek(line) == Some(&self.peer)
                    && let Some(event) = Event::parse(line)
                    && event.is_failure()
                {
                    causes.insert(explanation(&event, Deployment::Local(Some(callee))), event.id());
                }
            })?;
        }

        Ok(causes.into_iter().map(|(cause, id)| format!("connection {id} failed. {cause}")).collect())
    }
}
