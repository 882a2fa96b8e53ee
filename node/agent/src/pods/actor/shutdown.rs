//! Graceful app shutdown before the guest is stopped, so that unfinished work is not lost.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::guest::open;
use nova_daemon::pod_socket::{find_in, open_dir};
use nova_kata::shim::GuestLocation;
use nova_proto::hello::HelloKind;
use nova_proto::ids::BootToken;
use nova_proto::link::STOP_PORT;
use nova_proto::uds::SocketFile;
use tokio::time::{sleep, timeout};

use super::{PodActor, PodInstance};
use crate::placement::Placement;
use crate::pods::{Goal, Node};

/// Time allowed to deliver the stop request. If no app has started, the connection fails immediately.
const STOP_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for the guest to exit. nova-init kills the app after 10 s, and the VM then needs a moment to power off.
const GUEST_EXIT_TIMEOUT: Duration = Duration::from_secs(20);

impl PodActor {
    /// Asks the app to stop and waits until the guest exits, the wait times out or the pod is killed.
    pub(super) async fn shutdown_app(&mut self) {
        // Apps in externally started guests are stopped by their runtime.
        let Some(instance) = self.instance.as_ref().filter(|instance| !instance.guest.pids().is_empty()) else {
            return;
        };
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
        // The main loop must still see any change that `wait_for` consumed.
        self.desired_rx.mark_changed();
    }
}

/// Sends the stop request and returns whether the guest received it.
async fn request_stop(node: &Node, instance: &PodInstance) -> bool {
    let Some((address, _socket_fd)) = guest_address(node, &instance.placement) else { return false };
    let port = address.port(STOP_PORT);
    let request = open(&port, BootToken(instance.token), HelloKind::Stop, String::new());
    matches!(timeout(STOP_REQUEST_TIMEOUT, request).await, Ok(Ok(_)))
}

/// Resolves the guest's vsock address without following symlinks.
///
/// The supervisor and the VMM can write to the socket's directory, and a planted symlink could redirect the agent to
/// privileged sockets. The address is valid while the returned descriptor stays open.
fn guest_address(node: &Node, placement: &Placement) -> Option<(GuestLocation, Option<OwnedFd>)> {
    if let Some(cid) = node.children.cids.get(placement.pod_uid()) {
        return Some((GuestLocation::Vsock { cid }, None));
    }
    let dir = open_dir(&node.guest_root, &placement.endpoint.pod_uid).ok()?;
    let socket_fd = find_in(dir.as_fd(), &SocketFile::new(&placement.socket_file).ok()?).ok()?;
    let socket = format!("/proc/self/fd/{}", socket_fd.as_raw_fd()).into();
    Some((GuestLocation::Hybrid { socket }, Some(socket_fd)))
}
