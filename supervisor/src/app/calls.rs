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
use nova_daemon::broker::keep_listening;
use nova_proto::broker::{Question, What};
use nova_proto::ids::PodUid;
use nova_proto::uds::{CALL_SOCKET, SocketFile};

use super::guests::Door;
use super::task::Task;
use crate::endpoint::EndpointSpec;
use crate::net::pair::Pair;
use crate::proxy::accept::CallSocket;

/// Most dependencies with a socket: the folder has room for few files, and the app needs some.
const MOST: usize = 16;
/// How often the dependencies are looked at, which an order may change, and the other instance, which may be killed.
const LOOK: Duration = Duration::from_secs(1);

/// Accepts on all of them, until it is dropped.
pub(super) struct CallSockets(#[allow(dead_code, reason = "held for its Drop")] Task);

impl CallSockets {
    /// Accepts within the current runtime, on sockets of the broker that listens on `broker`.
    pub(super) fn open(broker: PathBuf, door: Door, pair: Pair) -> Self {
        Self(Task::start(follow(broker, Arc::new(door), pair)))
    }
}

async fn follow(broker: PathBuf, door: Arc<Door>, pair: Pair) {
    let mut open: BTreeMap<SocketFile, Task> = BTreeMap::new();
    let (mut nameless, mut word) = (BTreeSet::new(), None);
    loop {
        let (spec, mut stage, serves) = (door.spec(), door.watch_stage(), door.serves_calls());
        if !serves {
            // Before the other one is asked: else both could leave the calls to each other.
            word = None;
        }
        let are_left = !serves && pair.are_calls_served(spec.ip).await;
        let wanted = if are_left { BTreeMap::new() } else { wanted(&spec, &mut nameless) };
        open.retain(|file, _| wanted.contains_key(file));
        for (file, on) in wanted {
            open.entry(file).or_insert_with_key(|file| accept(&broker, &spec.pod_uid, file, &door, on));
        }
        if serves {
            word.get_or_insert_with(|| Task::start(pair.clone().serve_calls(spec.ip).map(drop)));
        }
        let _ = tokio::time::timeout(LOOK, stage.changed()).await;
    }
}

/// The sockets that the endpoint should have. Of each that it cannot have, the log says so once.
fn wanted(spec: &EndpointSpec, nameless: &mut BTreeSet<String>) -> BTreeMap<SocketFile, CallSocket> {
    let proxy = SocketFile::new(CALL_SOCKET).map(|file| (file, CallSocket::Proxy));
    let mut wanted: BTreeMap<_, _> = proxy.into_iter().collect();
    for dependency in &spec.dependencies {
        let target = format!("{}:{}", dependency.host, dependency.port);
        let file = SocketFile::to_call(dependency.host.as_str(), dependency.port).filter(|_| wanted.len() <= MOST);
        if let Some(file) = file {
            wanted.insert(file, CallSocket::To(target));
        } else if !nameless.contains(&target) {
            let remedy = "its app can call it on mesh.sock; the first 16 have a socket each, if the name of that fits into 54 bytes";
            tracing::warn!(pod = %spec.pod_uid, dependency = target, "a dependency has no socket of its own: {remedy}");
            nameless.insert(target);
        }
    }
    wanted
}

fn accept(broker: &Path, pod: &PodUid, file: &SocketFile, door: &Arc<Door>, on: CallSocket) -> Task {
    let question = Question { what: What::Listen, pod: pod.clone(), file: file.clone() };
    let (broker, door) = (broker.to_owned(), Arc::clone(door));
    Task::start(async move {
        keep_listening(&broker, &question, |listener| Arc::clone(&door).accept_on(listener, on.clone())).await;
    })
}

#[cfg(test)]
mod tests {
    use nova_model::Dependency;
    use nova_model::host::Host;

    use super::*;

    #[test]
    fn there_is_a_socket_for_the_proxy_and_one_for_each_dependency_that_has_room() {
        let mut spec = EndpointSpec::clone(&crate::endpoint::table::tests::endpoint("a", "10.0.0.1", 3).spec());
        let dependency =
            |host: &str| Dependency { host: Host::parse(host).expect("a host"), port: 443, guest_ip: None };
        spec.dependencies = vec![dependency("db.t.nova"), dependency(&"h".repeat(60))];
        let mut nameless = BTreeSet::new();
        let wanted = |spec: &EndpointSpec, nameless: &mut _| {
            super::wanted(spec, nameless)
                .into_iter()
                .map(|(file, on)| (file.as_str().to_owned(), on))
                .collect::<Vec<_>>()
        };
        let to_db = ("mesh.db.t.nova_443.sock".to_owned(), CallSocket::To("db.t.nova:443".to_owned()));
        assert_eq!(wanted(&spec, &mut nameless), [to_db, (CALL_SOCKET.to_owned(), CallSocket::Proxy)]);
        assert_eq!(nameless.len(), 1);
        spec.dependencies = (0..100).map(|number| dependency(&format!("host-{number}"))).collect();
        assert_eq!(wanted(&spec, &mut nameless).len(), 1 + MOST);
    }
}
