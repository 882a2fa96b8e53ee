//! Fakes for testing the control service: a recording data plane, routes, an identity source and a policy.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use nova_audit::Reason;
use nova_identity::{DevCa, DevSource, IdentityRequest, IdentitySource, Subscription, SvidState, TrustBundles};
use nova_model::Port;
use nova_proto::control as proto;
use nova_supervisor::control::client::{AgentClient, InstanceInfo};
use nova_supervisor::control::{ControlHandle, DataPlane, PolicyView, RouteManager, Services, Timing};
use nova_supervisor::endpoint::table::EndpointTable;
use nova_supervisor::endpoint::{Endpoint, EndpointSpec, EndpointStage};
use nova_supervisor::net::addressing::Addressing;
use nova_supervisor::net::guest::HealthError;
use nova_supervisor::net::pair::InstancePair;
use nova_supervisor::net::routes::RouteError;
use nova_supervisor::net::run_dir::RunDir;
pub(crate) use nova_testkit::node::fake_agent::{
    FakeNodeAgent, SESSION_TIMEOUT, Session, endpoint, port, remove, snapshot,
};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// A shared, ordered log of events.
#[derive(Clone, Default)]
pub(crate) struct EventLog(Arc<Mutex<Vec<String>>>);

impl EventLog {
    pub(crate) fn push(&self, event: String) {
        self.0.lock().unwrap().push(event);
    }

    pub(crate) fn entries(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }

    pub(crate) fn contains(&self, event: &str) -> bool {
        self.entries().iter().any(|entry| entry == event)
    }

    pub(crate) fn position(&self, event: &str) -> usize {
        let entries = self.entries();
        entries.iter().position(|entry| entry == event).unwrap_or_else(|| panic!("{event:?} not found in {entries:?}"))
    }
}

#[derive(Default)]
pub(crate) struct FakeDataPlane {
    pub(crate) events: EventLog,
    unhealthy: Mutex<HashMap<String, Reason>>,
    /// Pods whose guest has vanished.
    gone: Mutex<HashSet<String>>,
}

impl FakeDataPlane {
    pub(crate) fn set_gone(&self, pod: &str) {
        self.gone.lock().unwrap().insert(pod.to_owned());
    }

    pub(crate) fn set_health(&self, pod: &str, health: Result<(), Reason>) {
        let mut unhealthy = self.unhealthy.lock().unwrap();
        match health {
            Ok(()) => unhealthy.remove(pod),
            Err(reason) => unhealthy.insert(pod.to_owned(), reason),
        };
    }
}

struct Acceptor(EventLog, String);

impl Drop for Acceptor {
    fn drop(&mut self) {
        self.0.push(format!("acceptor- {}", self.1));
    }
}

fn endpoint_label(endpoint: &Endpoint) -> String {
    let spec = endpoint.spec();
    format!("{}:{}", spec.pod_uid, spec.generation)
}

impl DataPlane for FakeDataPlane {
    fn bind(&self, endpoint: &Arc<Endpoint>, port: &Port) -> io::Result<Vec<OwnedFd>> {
        self.events.push(format!("bind {} {}", endpoint_label(endpoint), port.port));
        Ok(vec![std::fs::File::open("/dev/null")?.into()])
    }

    fn listen(&self, endpoint: &Arc<Endpoint>, port: &Port, sockets: Vec<OwnedFd>) -> io::Result<()> {
        assert_eq!(sockets.len(), 1, "listen should receive the bound socket");
        self.events.push(format!("listen {} {}", endpoint_label(endpoint), port.port));
        let events = self.events.clone();

        let event = format!("closed {} {}", endpoint_label(endpoint), port.port);
        let mut stage = endpoint.watch_stage();
        tokio::spawn(async move {
            let _closed = stage.wait_for(|stage| *stage >= EndpointStage::Draining).await.map(drop);
            events.push(event);
        });

        Ok(())
    }

    fn hand_over_port(&self, endpoint: &Arc<Endpoint>, port: &Port) {
        self.events.push(format!("leave {} {}", endpoint_label(endpoint), port.port));
    }

    fn update_port(&self, _: &Arc<Endpoint>, _: &Port, _: &Port) -> bool {
        true
    }

    fn close_port(&self, endpoint: &Arc<Endpoint>, port: &Port) {
        self.events.push(format!("close {} {}", endpoint_label(endpoint), port.port));
    }

    fn supersede(&self, _: &Arc<Endpoint>, _: &Port) {}

    fn accept_guest(&self, endpoint: &Arc<Endpoint>) -> io::Result<Box<dyn Send>> {
        let label = endpoint_label(endpoint);
        self.events.push(format!("acceptor+ {label}"));
        Ok(Box::new(Acceptor(self.events.clone(), label)))
    }

    fn check_health(&self, endpoint: &Arc<Endpoint>, _: &Port) -> BoxFuture<'static, Result<(), HealthError>> {
        let pod = endpoint.spec().pod_uid.to_string();
        let unhealthy = self.unhealthy.lock().unwrap().get(&pod).copied();
        Box::pin(async move { unhealthy.map_or(Ok(()), |reason| Err(reason.into())) })
    }

    fn is_connected(&self, _: &Arc<Endpoint>) -> BoxFuture<'static, bool> {
        Box::pin(async { true })
    }

    fn is_gone(&self, endpoint: &Arc<Endpoint>) -> BoxFuture<'static, bool> {
        let is_gone = self.gone.lock().unwrap().contains(endpoint.spec().pod_uid.as_str());
        Box::pin(async move { is_gone })
    }
}

pub(crate) struct FakeRoutes {
    events: EventLog,
    /// Whether the node agent has yet to add the routes.
    pub(crate) are_missing: AtomicBool,
}

impl RouteManager for FakeRoutes {
    fn ensure(&self, ip: IpAddr) -> Result<(), RouteError> {
        if self.are_missing.load(Ordering::SeqCst) {
            return Err(RouteError::Missing(ip));
        }

        self.events.push(format!("route+ {ip}"));
        Ok(())
    }

    fn release(&self, ip: IpAddr) -> Result<(), RouteError> {
        self.events.push(format!("route- {ip}"));
        Ok(())
    }
}

/// An identity source that serves the dev source's initial SVIDs and logs each subscribe and unsubscribe.
pub(crate) struct RecordingSource {
    dev: Arc<DevSource>,
    subscriptions: EventLog,
    subscribers: Mutex<Vec<Subscriber>>,
}

/// A subscriber's initial state, and the sender for later updates.
struct Subscriber {
    pod: String,
    initial: SvidState,
    sender: Weak<watch::Sender<SvidState>>,
}

impl RecordingSource {
    /// Revokes a pod's SVIDs, or restores its initial ones.
    pub(crate) fn set_revoked(&self, pod: &str, is_revoked: bool) {
        for subscriber in self.subscribers.lock().unwrap().iter().filter(|subscriber| subscriber.pod == pod) {
            let revoked = SvidState::Revoked("revoked by the test".to_owned());
            if let Some(sender) = subscriber.sender.upgrade() {
                sender.send_replace(if is_revoked { revoked } else { subscriber.initial.clone() });
            }
        }
    }
}

impl IdentitySource for RecordingSource {
    fn subscribe(&self, request: IdentityRequest) -> Subscription {
        self.subscriptions.push(format!("{} of {}", request.spiffe_id, request.pod_uid));
        let pod = request.pod_uid.to_string();
        let events = self.subscriptions.clone();
        let initial = self.dev.subscribe(request).borrow().clone();
        let (sender, subscription) = watch::channel(initial.clone());
        let sender = Arc::new(sender);
        let subscriber = Subscriber { pod: pod.clone(), initial, sender: Arc::downgrade(&sender) };
        self.subscribers.lock().unwrap().push(subscriber);

        tokio::spawn(async move {
            sender.closed().await;
            events.push(format!("{pod} unsubscribed"));
        });

        subscription
    }

    fn trust_bundles(&self) -> watch::Receiver<Arc<TrustBundles>> {
        self.dev.trust_bundles()
    }

    fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Arc::clone(&self.dev).run()
    }
}

/// A policy that contains either every workload or none.
pub(crate) struct FakePolicy(watch::Sender<u64>, AtomicBool);

impl FakePolicy {
    pub(crate) fn set_has_workloads(&self, has_workloads: bool) {
        self.1.store(has_workloads, Ordering::SeqCst);
        self.0.send_modify(|count| *count += 1);
    }
}

impl PolicyView for FakePolicy {
    fn has_workload(&self, _: &EndpointSpec) -> bool {
        self.1.load(Ordering::SeqCst)
    }

    fn lags_peer(&self) -> bool {
        false
    }

    fn can_authorize(&self) -> bool {
        true
    }

    fn revision(&self) -> String {
        String::from("rev-7")
    }

    fn watch(&self) -> watch::Receiver<u64> {
        self.0.subscribe()
    }

    fn reauthorize(&self) {}
}

/// The control service, wired to fakes.
pub(crate) struct TestNode {
    pub(crate) control: ControlHandle,
    pub(crate) table: Arc<EndpointTable>,
    pub(crate) plane: Arc<FakeDataPlane>,
    pub(crate) routes: Arc<FakeRoutes>,
    pub(crate) policy: Arc<FakePolicy>,
    pub(crate) identity: Arc<RecordingSource>,
    pub(crate) events: EventLog,
    /// Log of SVID subscriptions.
    pub(crate) subscriptions: EventLog,
    _dir: tempfile::TempDir,
}

pub(crate) fn fast_timing() -> Timing {
    let short = Duration::from_millis(5);
    Timing {
        min_retry_delay: short,
        max_retry_delay: Duration::from_millis(20),
        status_interval: Duration::from_millis(1),
        // Long enough to observe the preceding phases on a busy machine.
        svid_timeout: Duration::from_secs(5),
        abort_timeout: Duration::from_secs(30),
        min_reconnect_delay: short,
        max_reconnect_delay: Duration::from_millis(50),
    }
}

impl TestNode {
    pub(crate) fn start() -> Self {
        Self::with_timing(fast_timing())
    }

    pub(crate) fn with_timing(timing: Timing) -> Self {
        let ca = DevCa::generate().unwrap();
        let events = EventLog::default();
        let subscriptions = EventLog::default();
        let plane = Arc::new(FakeDataPlane { events: events.clone(), ..FakeDataPlane::default() });
        let policy = Arc::new(FakePolicy(watch::Sender::new(0), true.into()));
        let dev = Arc::new(DevSource::new(true, ca).unwrap());
        let identity =
            Arc::new(RecordingSource { dev, subscriptions: subscriptions.clone(), subscribers: Mutex::default() });

        let routes = Arc::new(FakeRoutes { events: events.clone(), are_missing: false.into() });
        let table = Arc::new(EndpointTable::default());
        let dir = tempfile::tempdir().unwrap();
        let services = Services {
            plane: plane.clone(),
            identity: identity.clone(),
            credentials: Arc::default(),
            routes: routes.clone(),
            policy: policy.clone(),
            sockets: Arc::default(),
            addressing: Addressing::Routed,
            table: Arc::clone(&table),
            pair: InstancePair { slot: 0, run_dir: RunDir::open(&dir.path().join("run"), None).unwrap() },
            timing,
        };

        let (control, service) = ControlHandle::new(services);
        tokio::spawn(service);
        Self { control, table, plane, routes, policy, identity, events, subscriptions, _dir: dir }
    }

    /// Spawns a client for the node agent at `socket`, which must be served by `agent_uid`.
    pub(crate) fn connect(&self, socket: &Path, agent_uid: u32) -> JoinHandle<Infallible> {
        self.connect_as(None, socket, agent_uid)
    }

    /// Like `connect`, but optionally as the dedicated instance of one workload.
    pub(crate) fn connect_as(&self, dedicated: Option<&str>, socket: &Path, agent_uid: u32) -> JoinHandle<Infallible> {
        let dedicated = dedicated.map(|workload| workload.parse().unwrap());
        let client = AgentClient {
            socket: socket.to_owned(),
            agent_uid,
            instance_info: InstanceInfo { instance: "a".into(), slot: 0, dedicated },
            control: self.control.clone(),
            policy: self.policy.clone(),
            feed: None,
            timing: fast_timing(),
        };
        tokio::spawn(client.run())
    }

    pub(crate) fn endpoint(&self, pod: &str) -> Arc<Endpoint> {
        let endpoints = self.table.load();
        endpoints.iter().find(|endpoint| endpoint.spec().pod_uid.as_str() == pod).cloned().unwrap()
    }
}

pub(crate) fn current_uid() -> u32 {
    nix::unistd::getuid().as_raw()
}

/// Returns a listener owned by an untrusted user, and the UID to configure for the node agent.
pub(crate) fn foreign_socket(path: &Path) -> (UnixListener, u32) {
    if !nix::unistd::getuid().is_root() {
        return (UnixListener::bind(path).unwrap(), current_uid() + 1);
    }

    // Root is always trusted, so bind as a third user. On Linux, a single thread can change its UID.
    let path = path.to_owned();
    let untrusted_uid = rustix::thread::Uid::from_raw(65_534);
    let listener = std::thread::spawn(move || {
        rustix::thread::set_thread_res_uid(untrusted_uid, untrusted_uid, untrusted_uid).expect("root may");
        let listener = std::os::unix::net::UnixListener::bind(path).unwrap();
        listener.set_nonblocking(true).map(|()| listener)
    });

    let listener = listener.join().unwrap().unwrap();
    (UnixListener::from_std(listener).unwrap(), 1)
}

/// Connects `node` to a new fake agent.
pub(crate) async fn connect_agent(node: &TestNode) -> (FakeNodeAgent, Session) {
    let mut agent = FakeNodeAgent::start();
    node.connect(&agent.socket, current_uid());
    let (session, _) = agent.accept().await;
    (agent, session)
}

/// Starts a node, connects it to a fake agent and sends the first snapshot.
pub(crate) async fn start_with_snapshot(endpoints: Vec<proto::Endpoint>) -> (TestNode, FakeNodeAgent, Session) {
    let node = TestNode::start();
    let (agent, mut session) = connect_agent(&node).await;
    session.send(snapshot(endpoints)).await;
    (node, agent, session)
}

/// Like [`start_with_snapshot`] for one endpoint, and waits until it is serving.
pub(crate) async fn start_serving(endpoint: proto::Endpoint) -> (TestNode, FakeNodeAgent, Session) {
    let (node, agent, mut session) = start_with_snapshot(vec![endpoint.clone()]).await;
    session.wait_for_phase(&endpoint.pod_uid, endpoint.generation, proto::Phase::Serving).await;
    (node, agent, session)
}

/// Polls until `condition` holds, and panics on timeout.
pub(crate) async fn until(description: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    assert!(tokio::time::timeout(SESSION_TIMEOUT, wait).await.is_ok(), "timed out waiting until {description}");
}
