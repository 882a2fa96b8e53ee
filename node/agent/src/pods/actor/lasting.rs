//! What of a boot outlives the agent.

use std::time::Duration;

use tokio::time::Instant;

use super::{Actor, Held, Life};
use crate::children::BootRecord;
use crate::pods::{Node, Phase};

/// Supervisors that have lost an agent call the next one after 5 s at the latest.
const CALL_AGAIN: Duration = Duration::from_secs(6);

impl Actor {
    /// Goes on with the guest that an agent before us has started, if there is one.
    pub(super) fn resume(&mut self) {
        let adopted = self.node.adopted().remove(&self.uid());
        let Some(mut adopted) = adopted else { return };
        self.node.guests.resume_boot(&mut adopted.guest, &self.folders, &adopted.placement.socket_file);
        let (generation, address) = (adopted.generation, adopted.placement.endpoint.ip);
        let inherited = self.node.flows.is_some();
        // Its flows are added again: the switch may have lost them.
        let held = Held { generation, address, routed: adopted.routed, passage: None, inherited, refused: false };
        self.held = Some(held);
        self.life = Some(Life {
            placement: adopted.placement,
            restarts: 0,
            generation,
            token: adopted.token.0,
            guest: adopted.guest,
            told: adopted.told,
            heard_by: Instant::now() + CALL_AGAIN,
            is_settled: false,
        });
        self.show(Phase::Pending, generation, "taken over; waiting for a supervisor");
    }

    /// Sees to it that a guest which was taken over has its own supervisor. If that cannot start, somebody may mend it meanwhile, so it is
    /// tried again and again.
    pub(super) async fn settle(&mut self) {
        let Some(life) = self.life.as_mut().filter(|life| !life.is_settled) else { return };
        match self.node.settle_supervisor(&life.placement).await {
            Ok(()) => life.is_settled = true,
            Err(why) => self.status.send_modify(|status| status.reason = why),
        }
    }
}

impl Node {
    /// Writes down what the next agent must know of a boot. This comes before supervisors are told, so that nobody goes back to less.
    pub(super) fn write_down(&self, life: &Life, routed: bool) {
        let pod_uid = life.placement.pod_uid();
        self.children.pods.change(pod_uid, |pod| {
            pod.generation = life.generation;
            pod.boot = Some(BootRecord {
                placement: life.placement.written(),
                token: self.children.are_kept.then(|| hex::encode(life.token)),
                told: life.told as i32,
                routed: routed.then_some(life.placement.endpoint.ip),
                sandbox: life.guest.sandbox().map(str::to_owned),
                vmm_user: self.children.users.of(pod_uid),
                cid: self.children.cids.of(pod_uid),
                link: self.link(&life.placement),
            });
        });
    }
}
