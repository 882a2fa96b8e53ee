//! Asks supervisors to read their files, and waits for the result.

use futures_util::future::try_join_all;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{Reload, Reloaded};
use nova_proto::ids::WorkloadKey;
use tokio::sync::watch;

use super::{EndpointTable, SessionId};
use crate::lock;

/// The reason that a supervisor does not enforce a bundle.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the supervisor did not activate the bundle: {message}")]
pub struct BundleRejected {
    /// The supervisor's reason code, [`Self::UNSUPPORTED`] or [`Self::NOT_FOUND`].
    pub reason: String,
    pub message: String,
}

impl BundleRejected {
    /// The supervisor's version has no `Reload` operation.
    pub const UNSUPPORTED: &str = "reload_unsupported";
    /// The supervisor rejected nothing, but its source has only an older bundle.
    pub const NOT_FOUND: &str = "serial_not_found";
}

/// A `Reload` that one session has yet to answer.
struct PendingReload {
    revision: u64,
    answers: watch::Receiver<Reloaded>,
}

impl PendingReload {
    /// Fails if the session ends first.
    async fn answer(mut self) -> Result<Reloaded, watch::error::RecvError> {
        let answer = self.answers.wait_for(|answer| answer.revision >= self.revision).await?;
        Ok(answer.clone())
    }
}

impl EndpointTable {
    /// Waits until a workload's dedicated supervisor, or else the shared one, has read all files that were written
    /// before the call, and enforces a bundle with at least `serial`.
    ///
    /// Waits for the supervisor to connect or reconnect, without a timeout. Cancel-safe.
    pub async fn activate_bundle(&self, dedicated: Option<&WorkloadKey>, serial: u64) -> Result<(), BundleRejected> {
        let dedicated = dedicated.map(ToString::to_string).unwrap_or_default();
        loop {
            let mut sessions = self.session_changes();
            let pending = self.request_reload(&dedicated)?;
            if pending.is_empty() {
                // The sender lives as long as the table.
                let _ = sessions.changed().await;
                continue;
            }

            if let Ok(answers) = try_join_all(pending.into_iter().map(PendingReload::answer)).await {
                return answers.into_iter().try_for_each(|answer| check_serial(answer, serial));
            }
        }
    }

    /// Asks the connected supervisors of a dedicated workload, or else the shared ones, to read their files now.
    pub fn reload(&self, dedicated: Option<&WorkloadKey>) {
        let dedicated = dedicated.map(ToString::to_string).unwrap_or_default();
        let mut inner = lock(&self.inner);
        inner.revision += 1;

        // A supervisor without the operation finds the change when it next polls.
        inner.publish(|session| {
            let is_recipient = session.key.dedicated == dedicated && session.reloaded.is_some();
            is_recipient.then_some(Op::Reload(Reload {}))
        });
    }

    pub(crate) fn record_reloaded(&self, id: SessionId, answer: Reloaded) {
        if let Some(session) = lock(&self.inner).sessions.get(&id)
            && let Some(answers) = &session.reloaded
        {
            answers.send_replace(answer);
        }
    }

    fn request_reload(&self, dedicated: &str) -> Result<Vec<PendingReload>, BundleRejected> {
        let mut inner = lock(&self.inner);
        inner.revision += 1;

        let mut pending = Vec::new();
        for session in inner.sessions.values().filter(|session| session.key.dedicated == dedicated) {
            let Some(answers) = &session.reloaded else {
                let message = "it is of an older version; restart the node".to_owned();
                return Err(BundleRejected { reason: BundleRejected::UNSUPPORTED.to_owned(), message });
            };
            pending.push(PendingReload { revision: inner.revision, answers: answers.subscribe() });
        }

        inner.publish(|session| (session.key.dedicated == dedicated).then_some(Op::Reload(Reload {})));
        Ok(pending)
    }
}

fn check_serial(answer: Reloaded, serial: u64) -> Result<(), BundleRejected> {
    if answer.bundle_serial.is_some_and(|active| active >= serial) {
        return Ok(());
    }

    if answer.bundle_reason.is_empty() {
        let message = format!("it found none with serial {serial}; check its [policy] bundle");
        return Err(BundleRejected { reason: BundleRejected::NOT_FOUND.to_owned(), message });
    }
    Err(BundleRejected { reason: answer.bundle_reason, message: answer.bundle_message })
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use nova_proto::control::{EndpointUpdate, Hello};
    use tokio::sync::mpsc;

    use super::*;

    fn join(table: &EndpointTable, dedicated: &str) -> (SessionId, mpsc::Receiver<EndpointUpdate>) {
        let hello = Hello { dedicated_workload: dedicated.into(), accepts_reload: true, ..Hello::default() };
        let (id, mut updates) = table.join(hello);
        let _snapshot = updates.try_recv().unwrap();
        (id, updates)
    }

    fn answer(updates: &mut mpsc::Receiver<EndpointUpdate>, serial: u64) -> Reloaded {
        Reloaded { revision: updates.try_recv().unwrap().revision, bundle_serial: Some(serial), ..Reloaded::default() }
    }

    #[test]
    fn asks_again_after_reconnect() {
        let table = EndpointTable::new(1);
        let (_, other) = join(&table, "t/other");
        let mut activation = pin!(table.activate_bundle(None, 2));
        assert_eq!(activation.as_mut().now_or_never(), None);

        let _silent = join(&table, "");
        assert_eq!(activation.as_mut().now_or_never(), None);

        let (id, mut updates) = join(&table, "");
        assert_eq!(activation.as_mut().now_or_never(), None);
        table.record_reloaded(id, answer(&mut updates, 3));
        assert_eq!(activation.now_or_never(), Some(Ok(())));
        assert!(other.is_empty());
    }

    #[test]
    fn ignores_answer_to_earlier_request() {
        let table = EndpointTable::new(1);
        let (id, mut updates) = join(&table, "");
        assert_eq!(table.activate_bundle(None, 1).now_or_never(), None);
        table.record_reloaded(id, answer(&mut updates, 1));

        let mut activation = pin!(table.activate_bundle(None, 2));
        assert_eq!(activation.as_mut().now_or_never(), None);
        table.record_reloaded(id, Reloaded { bundle_reason: "signature".into(), ..answer(&mut updates, 1) });
        assert_eq!(activation.now_or_never().unwrap().unwrap_err().reason, "signature");
    }

    #[test]
    fn spares_older_supervisor() {
        let table = EndpointTable::new(1);
        let (_, updates) = table.join(Hello::default());
        let error = table.activate_bundle(None, 1).now_or_never().unwrap().unwrap_err();
        assert_eq!(error.reason, BundleRejected::UNSUPPORTED);
        assert_eq!(updates.len(), 1, "only the snapshot");
    }
}
