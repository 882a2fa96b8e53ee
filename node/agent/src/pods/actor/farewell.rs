//! Before a guest is cut off, its app is asked to end: what it has not finished is lost with it.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::guest::open;
use nova_daemon::socket_in::{find_in, folder};
use nova_kata::shim::Place;
use nova_proto::hello::Kind;
use nova_proto::ids::BootToken;
use nova_proto::link::STOP_PORT;
use nova_proto::uds::SocketFile;
use tokio::time::{sleep, timeout};

use super::{Actor, Life};
use crate::placement::Placement;
use crate::pods::{Goal, Node};

/// For the guest to hear it. Where no app has started yet, nobody listens, and that is known at once.
const HEARD: Duration = Duration::from_secs(5);
/// For the guest to end then: nova-init kills an app after 10 s, and a machine takes a moment to switch itself off.
const END: Duration = Duration::from_secs(20);

impl Actor {
    /// Returns when the guest has ended, or will not by itself, or when nobody may wait for it any more.
    pub(super) async fn let_end(&mut self) {
        // Whoever has started another guest ends its apps.
        let Some(life) = self.life.as_ref().filter(|life| !life.guest.pids().is_empty()) else { return };
        let node = Arc::clone(&self.node);
        let patience = async {
            if ask(&node, life).await {
                sleep(END).await;
            }
        };
        tokio::select! {
            biased;
            _ = life.guest.ended() => {}
            _ = self.orders.wait_for(|wanted| wanted.goal == Goal::Killed) => {}
            () = patience => {}
        }
        // An order that came meanwhile must be seen by the loop above us.
        self.orders.mark_changed();
    }
}

/// Whether the guest has heard it.
async fn ask(node: &Node, life: &Life) -> bool {
    let Some((place, _found)) = place(node, &life.placement) else { return false };
    let port = place.port(STOP_PORT);
    let asked = open(&port, BootToken(life.token), Kind::Stop, String::new());
    matches!(timeout(HEARD, asked).await, Ok(Ok(_)))
}

/// Where the guest is. Supervisor and VMM can write the folder of its socket, and a link there would lead us to sockets that only we may
/// open: so it is found without following any, and the place is good for as long as what was found is open.
fn place(node: &Node, placement: &Placement) -> Option<(Place, Option<OwnedFd>)> {
    if let Some(cid) = node.children.cids.of(placement.pod_uid()) {
        return Some((Place::Vsock { cid }, None));
    }
    let folder = folder(&node.guest_root, &placement.endpoint.pod_uid).ok()?;
    let found = find_in(folder.as_fd(), &SocketFile::new(&placement.socket_file).ok()?).ok()?;
    let socket = format!("/proc/self/fd/{}", found.as_raw_fd()).into();
    Some((Place::Hybrid { socket }, Some(found)))
}
