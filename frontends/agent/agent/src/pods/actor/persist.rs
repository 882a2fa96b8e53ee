//! Persists pod instances and resumes them after an agent restart.

use std::time::Duration;

use nova_daemon::error_chain::format_error_chain;
use nova_proto::control::State;
use serde_json::json;
use tokio::time::Instant;

use super::{PodActor, PodInstance, PodResources};
use crate::children::BootRecord;
use crate::lock;
use crate::placement::Placement;
use crate::pods::{FailureReason, Node, Phase};

/// Time allowed for supervisors to reconnect after an agent restart. Their backoff is capped at 5 s.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(6);

impl PodActor {
    /// Resumes the guest adopted from a previous agent process, if any.
    pub(super) fn resume(&mut self) {
        let adopted = lock(&self.node.adopted).remove(&self.uid());
        if adopted.is_none() {
            let placement = self.desired_rx.borrow().placement.clone();
            self.node.recover_end(&placement);
        }

        self.resume_ended();
        let Some(mut adopted) = adopted else { return };
        self.node.guests.kind_of(&adopted.placement).resume(&mut adopted.guest, &self.dirs, &adopted.placement);

        let generation = adopted.generation;
        let address = adopted.placement.endpoint.ip;
        let inherited = self.node.flows.is_some();

        // Reinstall the flows, since the switch may have lost them.
        self.resources =
            Some(PodResources { routed: adopted.routed, inherited, ..PodResources::new(generation, address) });
        self.instance = Some(PodInstance {
            placement: adopted.placement,
            restarts: 0,
            generation,
            token: adopted.token.0,
            guest: adopted.guest,
            published_state: adopted.published_state,
            reconnect_deadline: Instant::now() + RECONNECT_TIMEOUT,
            supervisor_started: false,
            started: Instant::now(),
            is_connected: false,
            was_stopping: adopted.published_state == State::Draining,
            _volumes: adopted.volumes,
        });

        self.set_status(Phase::Pending, generation, "adopted; waiting for a supervisor");
    }

    /// Ensures that an adopted guest's dedicated supervisor is running. Failures are retried indefinitely, since an
    /// operator may fix the cause.
    pub(super) async fn ensure_supervisor(&mut self) {
        let Some(instance) = &mut self.instance else { return };
        if instance.supervisor_started {
            return;
        }

        match self.node.ensure_supervisor(&instance.placement).await {
            Ok(()) => instance.supervisor_started = true,
            Err(error) => self.status.send_modify(|status| status.reason = format_error_chain(&error)),
        }
    }
}

impl Node {
    /// Restores the end of a container from its status file. A power failure can lose the record, which is not synced.
    fn recover_end(&self, placement: &Placement) {
        let pod_uid = placement.pod_uid();
        let is_recorded = self.children.pods.get(pod_uid).is_some_and(|pod| pod.ended.is_some());
        if !is_recorded && self.container_status(placement).is_some_and(|status| status.exit_code.is_some()) {
            let generation = self.last_generation(pod_uid).max(placement.endpoint.generation);
            self.restore_generation(pod_uid, generation);
            self.children.pods.update(pod_uid, |pod| pod.generation = generation);
            self.persist_end(placement, &self.outcome(placement, ""), FailureReason::GuestEnded, false);
        }
    }

    /// Persists the instance for the next agent process. Call this before publishing to supervisors, so that a
    /// restarted agent never publishes an older state.
    pub(super) fn persist_instance(&self, instance: &PodInstance, routed: bool) {
        let pod_uid = instance.placement.pod_uid();
        self.children.pods.update(pod_uid, |pod| {
            pod.generation = instance.generation;
            pod.boot = Some(BootRecord {
                placement: json!(instance.placement),
                token: self.children.outlive_agent.then(|| hex::encode(instance.token)),
                published_state: instance.published_state as i32,
                routed: routed.then_some(instance.placement.endpoint.ip),
                sandbox: instance.guest.sandbox().map(str::to_owned),
                vmm_user: self.children.users.get(pod_uid),
                cid: self.children.cids.get(pod_uid),
                link: self.link_record(&instance.placement),
            });
        });
    }
}
