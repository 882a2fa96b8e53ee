//! Before a guest is cut off, its app is asked to end: what it has not finished is lost with it.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::guest::open;
use nova_daemon::socket_in::{find_in, open_dir};
use nova_kata::shim::GuestLocation;
use nova_proto::hello::HelloKind;
use nova_proto::ids::BootToken;
use nova_proto::link::STOP_PORT;
use nova_proto::uds::SocketFile;
use tokio::time::{sleep, timeout};

use super::{PodActor, PodInstance};
use crate::placement::Placement;
use crate::pods::{Goal, Node};

/// For the guest to hear it. Where no app has started yet, nobody listens, and that is known at once.
const STOP_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// For the guest to end then: nova-init kills an app after 10 s, and a machine takes a moment to switch itself off.
const GUEST_EXIT_TIMEOUT: Duration = Duration::from_secs(20);

impl PodActor {
    /// Returns when the guest has ended, or will not by itself, or when nobody may wait for it any more.
    pub(super) async fn shutdown_app(&mut self) {
        // Whoever has started another guest ends its apps.
        let Some(instance) = self.instance.as_ref().filter(|instance| !instance.guest.pids().is_empty()) else { return };
        let node = Arc::clone(&self.node);
        let grace_period = async {
            if request_stop(&node, instance).await {
                sleep(GUEST_EXIT_TIMEOUT).await;
            }
        };
        tokio::select! {
            biased;
            _ = instance.guest.wait_for_exit() => {}
            _ = self.desired_rx.wait_for(|desired| desired.goal == Goal::Killed) => {}
            () = grace_period => {}
        }
        // An order that came meanwhile must be seen by the loop above us.
        self.desired_rx.mark_changed();
    }
}

/// Whether the guest has heard it.
async fn request_stop(node: &Node, instance: &PodInstance) -> bool {
    let Some((address, _socket_fd)) = guest_address(node, &instance.placement) else { return false };
    let port = address.port(STOP_PORT);
    let request = open(&port, BootToken(instance.token), HelloKind::Stop, String::new());
    matches!(timeout(STOP_REQUEST_TIMEOUT, request).await, Ok(Ok(_)))
}

/// Where the guest is. Supervisor and VMM can write the folder of its socket, and a link there would lead us to sockets that only we may
/// open: so it is found without following any, and the place is good for as long as what was found is open.
fn guest_address(node: &Node, placement: &Placement) -> Option<(GuestLocation, Option<OwnedFd>)> {
    if let Some(cid) = node.children.cids.get(placement.pod_uid()) {
        return Some((GuestLocation::Vsock { cid }, None));
    }
    let dir = open_dir(&node.guest_root, &placement.endpoint.pod_uid).ok()?;
    let socket_fd = find_in(dir.as_fd(), &SocketFile::new(&placement.socket_file).ok()?).ok()?;
    let socket = format!("/proc/self/fd/{}", socket_fd.as_raw_fd()).into();
    Some((GuestLocation::Hybrid { socket }, Some(socket_fd)))
}
