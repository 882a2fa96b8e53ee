//! Graceful app shutdown before the guest is stopped, so that unfinished work is not lost.

use std::sync::Arc;
use std::time::Duration;

use nova_proto::hello::HelloKind;
use nova_proto::ids::BootToken;
use nova_proto::link::STOP_PORT;
use tokio::time::{sleep, timeout};

use super::{PodActor, PodInstance};
use crate::console::GuestAddress;
use crate::placement::Placement;
use crate::pods::{DesiredState, Node};

/// Time allowed to deliver the stop request. If no app has started, the connection fails immediately.
const STOP_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which nova-init kills a bare app.
const APP_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for the guest to sync its disks and exit after the app has been killed.
const GUEST_EXIT_MARGIN: Duration = Duration::from_secs(10);

impl PodActor {
    /// Asks the app to stop and waits until the guest exits, the wait times out or the pod is killed.
    pub(super) async fn shutdown_app(&mut self) {
        let Some(instance) = &self.instance else { return };
        let kind = self.node.guests.kind_of(&instance.placement);
        if !kind.accepts_stop_request() || instance.guest.pids().is_empty() {
            return;
        }

        let node = Arc::clone(&self.node);
        let grace_period = async {
            if request_stop(&node, instance).await {
                let image = instance.placement.guest.image.as_ref();
                let stop_timeout = image.map_or(APP_STOP_TIMEOUT, |image| image.options.stop_timeout());
                tracing::debug!(pod = instance.placement.pod_uid(), timeout = ?stop_timeout, "asked the app to stop");
                sleep(stop_timeout + GUEST_EXIT_MARGIN).await;
            } else if node.container_status(&instance.placement).is_some_and(|status| status.started_at.is_some()) {
                // The app has just ended, and the guest has yet to sync its disks and report the exit code.
                sleep(GUEST_EXIT_MARGIN).await;
            }
        };

        tokio::select! {
            biased;
            _ = instance.guest.wait_for_exit() => {}
            _ = self.desired_rx.wait_for(DesiredState::skips_grace_period) => {}
            () = grace_period => {}
        }

        // The main loop must still see any change that `wait_for` consumed.
        self.desired_rx.mark_changed();
    }
}

/// Sends the stop request and returns whether the guest received it.
async fn request_stop(node: &Node, instance: &PodInstance) -> bool {
    let address = guest_address(node, &instance.placement);
    let request = address.open(STOP_PORT, BootToken(instance.token), HelloKind::Stop);
    matches!(timeout(STOP_REQUEST_TIMEOUT, request).await, Ok(Ok(_)))
}

fn guest_address(node: &Node, placement: &Placement) -> GuestAddress {
    match node.children.cids.get(placement.pod_uid()) {
        Some(cid) => GuestAddress::Vsock(cid),
        None if node.guests.kind_of(placement).has_direct_link() => GuestAddress::Direct(node.dirs(placement).shared),
        None => GuestAddress::Hybrid {
            guest_root: node.guest_root_of(placement),
            pod_uid: placement.pod_uid().to_owned(),
            file: placement.socket_file.clone(),
        },
    }
}
