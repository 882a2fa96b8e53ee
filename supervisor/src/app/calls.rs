//! The sockets on which an app of this node calls out. They are in the folder of its pod, and there is one for the proxy and one for each of
//! its dependencies:
//!
//! ```text
//! mesh.sock                 any destination, which Host or the authority names
//! mesh.<host>_<port>.sock   this one, whatever the client names: clients of `unix://` know no other host than `localhost` or a path
//! ```
//!
//! The broker makes them and gives each instance the same ones. Nothing waits for them: an app that does not call out needs none.
//!
//! Whoever accepts a call must serve it. So an instance that cannot, or that is about to end, leaves all calls to the other one while that
//! serves them. When neither does, both accept: an answer that says why is better than none.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use nova_daemon::broker::serve_brokered_listener;
use nova_proto::broker::{BrokerRequest, BrokerOperation};
use nova_proto::ids::PodUid;
use nova_proto::uds::{EGRESS_SOCKET, SocketFile};

use super::guests::EgressAcceptor;
use super::task::ScopedTask;
use crate::endpoint::EndpointSpec;
use crate::net::pair::InstancePair;
use crate::proxy::accept::EgressSocket;

/// Most dependencies with a socket: the folder has room for few files, and the app needs some.
const MAX_DEPENDENCY_SOCKETS: usize = 16;
/// How often the dependencies are looked at, which an order may change, and the other instance, which may be killed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Accepts on all of them, until it is dropped.
pub(super) struct EgressListeners(#[allow(dead_code, reason = "held for its Drop")] ScopedTask);

impl EgressListeners {
    /// Accepts within the current runtime, on sockets of the broker that listens on `broker`.
    pub(super) fn open(broker: PathBuf, acceptor: EgressAcceptor, pair: InstancePair) -> Self {
        Self(ScopedTask::spawn(reconcile_loop(broker, Arc::new(acceptor), pair)))
    }
}

async fn reconcile_loop(broker: PathBuf, acceptor: Arc<EgressAcceptor>, pair: InstancePair) {
    let mut open: BTreeMap<SocketFile, ScopedTask> = BTreeMap::new();
    let (mut warned, mut advertisement) = (BTreeSet::new(), None);
    loop {
        let (spec, mut stage, serves) = (acceptor.spec(), acceptor.watch_stage(), acceptor.serves_calls());
        if !serves {
            // Before the other one is asked: else both could leave the calls to each other.
            advertisement = None;
        }
        let defer_to_peer = !serves && pair.peer_serves_egress(spec.ip).await;
        let desired = if defer_to_peer { BTreeMap::new() } else { desired_sockets(&spec, &mut warned) };
        open.retain(|file, _| desired.contains_key(file));
        for (file, socket) in desired {
            open.entry(file).or_insert_with_key(|file| spawn_listener(&broker, &spec.pod_uid, file, &acceptor, socket));
        }
        if serves {
            advertisement.get_or_insert_with(|| ScopedTask::spawn(pair.clone().advertise_egress(spec.ip).map(drop)));
        }
        let _ = tokio::time::timeout(POLL_INTERVAL, stage.changed()).await;
    }
}

/// The sockets that the endpoint should have. Of each that it cannot have, the log says so once.
fn desired_sockets(spec: &EndpointSpec, warned: &mut BTreeSet<String>) -> BTreeMap<SocketFile, EgressSocket> {
    let proxy = SocketFile::new(EGRESS_SOCKET).map(|file| (file, EgressSocket::Proxy));
    let mut desired: BTreeMap<_, _> = proxy.into_iter().collect();
    for dependency in &spec.dependencies {
        let target = format!("{}:{}", dependency.host, dependency.port);
        let file = SocketFile::for_egress(dependency.host.as_str(), dependency.port).filter(|_| desired.len() <= MAX_DEPENDENCY_SOCKETS);
        if let Some(file) = file {
            desired.insert(file, EgressSocket::Dependency(target));
        } else if !warned.contains(&target) {
            let remedy = "its app can call it on mesh.sock; the first 16 have a socket each, if the name of that fits into 54 bytes";
            tracing::warn!(pod = %spec.pod_uid, dependency = target, "a dependency has no socket of its own: {remedy}");
            warned.insert(target);
        }
    }
    desired
}

fn spawn_listener(broker: &Path, pod: &PodUid, file: &SocketFile, acceptor: &Arc<EgressAcceptor>, socket: EgressSocket) -> ScopedTask {
    let request = BrokerRequest { operation: BrokerOperation::Listen, pod: pod.clone(), file: file.clone() };
    let (broker, acceptor) = (broker.to_owned(), Arc::clone(acceptor));
    ScopedTask::spawn(async move {
        serve_brokered_listener(&broker, &request, |listener| Arc::clone(&acceptor).accept_egress_socket(listener, socket.clone())).await;
    })
}

#[cfg(test)]
mod tests {
    use nova_model::Dependency;
    use nova_model::host::Host;

    use super::*;

    #[test]
    fn lists_proxy_and_dependency_sockets() {
        let mut spec = EndpointSpec::clone(&crate::endpoint::table::tests::endpoint("a", "10.0.0.1", 3).spec());
        let dependency =
            |host: &str| Dependency { host: Host::parse(host).expect("a host"), port: 443, guest_ip: None };
        spec.dependencies = vec![dependency("db.t.nova"), dependency(&"h".repeat(60))];
        let mut warned = BTreeSet::new();
        let desired = |spec: &EndpointSpec, warned: &mut _| {
            super::desired_sockets(spec, warned)
                .into_iter()
                .map(|(file, socket)| (file.as_str().to_owned(), socket))
                .collect::<Vec<_>>()
        };
        let to_db = ("mesh.db.t.nova_443.sock".to_owned(), EgressSocket::Dependency("db.t.nova:443".to_owned()));
        assert_eq!(desired(&spec, &mut warned), [to_db, (EGRESS_SOCKET.to_owned(), EgressSocket::Proxy)]);
        assert_eq!(warned.len(), 1);
        spec.dependencies = (0..100).map(|number| dependency(&format!("host-{number}"))).collect();
        assert_eq!(desired(&spec, &mut warned).len(), 1 + MAX_DEPENDENCY_SOCKETS);
    }
}
