//! Publishes each status change of an endpoint once, to the node agent, the admin socket and the log.

use std::sync::{Arc, Mutex};

use nova_proto::phase::{Phase, PhaseReason};

use crate::control::status_queue::{Status, StatusQueue};
use crate::control::update::EndpointKey;
use crate::endpoint::{Endpoint, EndpointStatus};
use crate::sync::lock;

pub(crate) struct StatusReporter {
    endpoint: Arc<Endpoint>,
    key: EndpointKey,
    statuses: Arc<StatusQueue>,
    last: Mutex<Option<Status>>,
}

impl StatusReporter {
    pub(crate) fn new(endpoint: Arc<Endpoint>, statuses: Arc<StatusQueue>) -> Self {
        let key = EndpointKey::from_spec(&endpoint.spec());
        Self { endpoint, key, statuses, last: Mutex::new(None) }
    }

    pub(crate) fn key(&self) -> &EndpointKey {
        &self.key
    }

    /// Publishes a status, unless it equals the previous one.
    pub(crate) fn report(&self, phase: Phase, reason: PhaseReason, message: &str) {
        let open = self.endpoint.open_connections();
        self.publish(phase, reason, message, open);
    }

    /// Publishes the final `Drained` status with the number of aborted connections.
    pub(crate) fn report_drained(&self, reason: PhaseReason, aborted: usize) {
        self.publish(Phase::Drained, reason, "", aborted);
    }

    pub(crate) fn resend(&self) {
        if let Some(status) = lock(&self.last).clone() {
            self.statuses.push(status);
        }
    }

    pub(crate) fn resend_if_drained(&self) {
        if lock(&self.last).as_ref().is_some_and(|last| last.phase == Phase::Drained) {
            self.resend();
        }
    }

    fn publish(&self, phase: Phase, reason: PhaseReason, message: &str, open: usize) {
        let mut last = lock(&self.last);
        let is_unchanged =
            last.as_ref().is_some_and(|last| last.phase == phase && last.reason == reason && last.message == message);
        if is_unchanged {
            return;
        }

        let open_connections = u32::try_from(open).unwrap_or(u32::MAX);
        let status = Status {
            pod: self.key.pod.to_string(),
            generation: self.key.generation,
            phase,
            reason,
            message: message.to_owned(),
            open_connections,
        };

        *last = Some(status.clone());
        drop(last);

        tracing::info!(
            endpoint = %self.key, phase = phase.as_str(), reason = reason.as_str(), detail = message,
            open_connections, "endpoint status changed"
        );

        let admin_status = EndpointStatus {
            phase,
            reason,
            message: message.to_owned(),
            needs_attention: reason.needs_attention(),
            is_healthy: matches!(phase, Phase::Healthy | Phase::Serving),
        };

        // Without a valid SVID, open connections still work but could not be replaced, so they are kept.
        self.endpoint.set_unhealthy(phase == Phase::Unhealthy && reason != PhaseReason::SvidExpired);
        self.endpoint.status.store(Some(Arc::new(admin_status)));
        self.statuses.push(status);
    }
}
