//! Egress sockets for apps that run on the node. The pod's directory holds one for the proxy and one for each
//! dependency:
//!
//! ```text
//! mesh.sock                 any destination, as named by Host or the authority
//! mesh.<host>_<port>.sock   a fixed destination, for `unix://` clients that can only
//!                           send `localhost` or a path as the host
//! ```
//!
//! The socket broker creates them and passes the same sockets to each instance. Startup does not wait for them, since
//! an app that makes no outbound calls needs none.
//!
//! The instance that accepts a connection must serve it. An instance that cannot serve, or is shutting down, therefore
//! stops accepting while its peer serves. If neither can serve, both accept, because an error response is better than
//! none.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use nova_daemon::broker::serve_brokered_listener;
use nova_proto::broker::{BrokerOperation, BrokerRequest};
use nova_proto::ids::PodUid;
use nova_proto::uds::{EGRESS_SOCKET, SocketFile};

use super::guests::EgressAcceptor;
use super::task::ScopedTask;
use crate::endpoint::EndpointSpec;
use crate::net::pair::InstancePair;
use crate::proxy::accept::EgressSocket;

/// Maximum number of dependencies with their own socket. The pod's directory holds few files, and the app needs some of
/// them.
const MAX_DEPENDENCY_SOCKETS: usize = 16;
/// Interval at which to check for changed dependencies and for the death of the peer instance.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Accepts on all of an endpoint's egress sockets until dropped. `broker` is the path of the socket broker.
pub(super) async fn serve(broker: PathBuf, acceptor: Arc<EgressAcceptor>, pair: InstancePair) {
    let endpoint = &acceptor.endpoint;
    let mut open: BTreeMap<SocketFile, ScopedTask> = BTreeMap::new();

    let mut warned = BTreeSet::new();
    let mut advertisement = None;
    loop {
        let spec = endpoint.spec();
        let mut stage = endpoint.watch_stage();

        let serves = acceptor.serves_calls();
        if !serves {
            // Stop advertising before querying the peer, or both instances could defer to each other.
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

/// Returns the sockets that the endpoint should have. Logs once for each dependency that cannot have one.
fn desired_sockets(spec: &EndpointSpec, warned: &mut BTreeSet<String>) -> BTreeMap<SocketFile, EgressSocket> {
    let proxy = SocketFile::new(EGRESS_SOCKET).map(|file| (file, EgressSocket::Proxy));
    let mut desired: BTreeMap<_, _> = proxy.into_iter().collect();
    for dependency in &spec.dependencies {
        let target = format!("{}:{}", dependency.host, dependency.port);
        if let Some(file) = SocketFile::for_egress(dependency.host.as_str(), dependency.port)
            && desired.len() <= MAX_DEPENDENCY_SOCKETS
        {
            desired.insert(file, EgressSocket::Dependency(target));
        } else if !warned.contains(&target) {
            let remedy = "the app can reach it through mesh.sock; only the first 16 dependencies get a socket, and \
                 only if its name fits in 54 bytes";
            tracing::warn!(pod = %spec.pod_uid, dependency = target, "dependency has no dedicated socket: {remedy}");
            warned.insert(target);
        }
    }

    desired
}

fn spawn_listener(
    broker: &Path,
    pod: &PodUid,
    file: &SocketFile,
    acceptor: &Arc<EgressAcceptor>,
    socket: EgressSocket,
) -> ScopedTask {
    let request = BrokerRequest { operation: BrokerOperation::Listen, pod: pod.clone(), file: file.clone() };
    let broker = broker.to_owned();
    let acceptor = Arc::clone(acceptor);
    ScopedTask::spawn(async move {
        let accept = |listener| Arc::clone(&acceptor).accept_egress_socket(listener, socket.clone());
        serve_brokered_listener(&broker, &request, accept).await;
    })
}

#[cfg(test)]
mod tests {
    use nova_model::Dependency;
    use nova_model::host::Host;

    use super::*;

    #[test]
    fn lists_proxy_and_dependency_sockets() {
        let mut spec = crate::endpoint::table::tests::spec();
        let dependency = |host: &str| Dependency { host: Host::parse(host).unwrap(), port: 443, guest_ip: None };
        spec.dependencies = vec![dependency("db.t.nova"), dependency(&"h".repeat(60))];

        let mut warned = BTreeSet::new();
        let desired = |spec: &EndpointSpec, warned: &mut _| {
            let sockets = desired_sockets(spec, warned).into_iter();
            sockets.map(|(file, socket)| (file.as_str().to_owned(), socket)).collect::<Vec<_>>()
        };

        let to_db = ("mesh.db.t.nova_443.sock".to_owned(), EgressSocket::Dependency("db.t.nova:443".to_owned()));
        assert_eq!(desired(&spec, &mut warned), [to_db, (EGRESS_SOCKET.to_owned(), EgressSocket::Proxy)]);
        assert_eq!(warned.len(), 1);

        spec.dependencies = (0..100).map(|number| dependency(&format!("host-{number}"))).collect();
        assert_eq!(desired(&spec, &mut warned).len(), 1 + MAX_DEPENDENCY_SOCKETS);
    }
}
