//! A data plane that only writes down what it is told, and what else a control service needs.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use nova_model::Port;
use nova_proto::ids::WorkloadId;
use nova_supervisor::control::client::{Client, Introduction};
use nova_supervisor::control::{Control, DataPlane, PolicyView, RouteOwner, Services, Timing};
use nova_supervisor::endpoint::table::EndpointTable;
use nova_supervisor::endpoint::{Endpoint, EndpointSpec, Stage};
use nova_supervisor::identity::{
    DevCa, DevSource, IdentityRequest, IdentitySource, Subscription, SvidState, TrustBundles,
};
use nova_supervisor::net::guest::Unwell;
use nova_supervisor::net::pair::Pair;
use nova_supervisor::net::routes::RouteError;
use nova_supervisor::net::run_dir::RunDir;
use nova_supervisor::reason::Reason;
pub(crate) use nova_testkit::novalet::{DEADLINE, FakeNovalet, Session, endpoint, port, remove, snapshot};
use tokio::sync::watch;

/// What happened, in order.
#[derive(Clone, Default)]
pub(crate) struct Diary(Arc<Mutex<Vec<String>>>);

impl Diary {
    pub(crate) fn write(&self, line: String) {
        self.0.lock().expect("no panic while held").push(line);
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        self.0.lock().expect("no panic while held").clone()
    }

    pub(crate) fn has(&self, line: &str) -> bool {
        self.lines().iter().any(|other| other == line)
    }

    pub(crate) fn position(&self, line: &str) -> usize {
        let lines = self.lines();
        lines.iter().position(|other| other == line).unwrap_or_else(|| panic!("{line:?} in {lines:?}"))
    }
}

#[derive(Default)]
pub(crate) struct FakePlane {
    pub(crate) diary: Diary,
    sick: Mutex<HashMap<String, Reason>>,
    /// Pods behind whose link nobody is.
    gone: Mutex<HashSet<String>>,
}

impl FakePlane {
    pub(crate) fn set_gone(&self, pod: &str) {
        self.gone.lock().expect("no panic while held").insert(pod.to_owned());
    }

    pub(crate) fn set_health(&self, pod: &str, health: Result<(), Reason>) {
        let mut sick = self.sick.lock().expect("no panic while held");
        match health {
            Ok(()) => sick.remove(pod),
            Err(reason) => sick.insert(pod.to_owned(), reason),
        };
    }
}

struct Acceptor(Diary, String);

impl Drop for Acceptor {
    fn drop(&mut self) {
        self.0.write(format!("acceptor- {}", self.1));
    }
}

fn name(endpoint: &Endpoint) -> String {
    let spec = endpoint.spec();
    format!("{}:{}", spec.pod_uid, spec.generation)
}

impl DataPlane for FakePlane {
    fn bind(&self, endpoint: &Arc<Endpoint>, port: &Port) -> io::Result<Vec<OwnedFd>> {
        self.diary.write(format!("bind {} {}", name(endpoint), port.port));
        Ok(vec![std::fs::File::open("/dev/null")?.into()])
    }

    fn listen(&self, endpoint: &Arc<Endpoint>, port: &Port, sockets: Vec<OwnedFd>) -> io::Result<()> {
        assert_eq!(sockets.len(), 1, "what was bound is what listens");
        self.diary.write(format!("listen {} {}", name(endpoint), port.port));
        let (diary, line) = (self.diary.clone(), format!("closed {} {}", name(endpoint), port.port));
        let mut stage = endpoint.watch_stage();
        tokio::spawn(async move {
            let _gone = stage.wait_for(|stage| *stage >= Stage::Draining).await.map(drop);
            diary.write(line);
        });
        Ok(())
    }

    fn leave_port(&self, endpoint: &Arc<Endpoint>, port: &Port) {
        self.diary.write(format!("leave {} {}", name(endpoint), port.port));
    }

    fn close_port(&self, endpoint: &Arc<Endpoint>, port: &Port) {
        self.diary.write(format!("close {} {}", name(endpoint), port.port));
    }

    fn supersede(&self, _: &Arc<Endpoint>, _: &Port) {}

    fn accept_guest(&self, endpoint: &Arc<Endpoint>) -> io::Result<Box<dyn Send>> {
        let name = name(endpoint);
        self.diary.write(format!("acceptor+ {name}"));
        Ok(Box::new(Acceptor(self.diary.clone(), name)))
    }

    fn health(&self, endpoint: &Arc<Endpoint>, _: &Port) -> BoxFuture<'static, Result<(), Unwell>> {
        let pod = endpoint.spec().pod_uid.to_string();
        let sick = self.sick.lock().expect("no panic while held").get(&pod).copied();
        Box::pin(async move { sick.map_or(Ok(()), |reason| Err(reason.into())) })
    }

    fn is_gone(&self, endpoint: &Arc<Endpoint>) -> BoxFuture<'static, bool> {
        let is_gone = self.gone.lock().expect("no panic while held").contains(endpoint.spec().pod_uid.as_str());
        Box::pin(async move { is_gone })
    }
}

pub(crate) struct FakeRoutes(Diary);

impl RouteOwner for FakeRoutes {
    fn ensure(&self, ip: IpAddr) -> Result<(), RouteError> {
        self.0.write(format!("route+ {ip}"));
        Ok(())
    }

    fn release(&self, ip: IpAddr) -> Result<(), RouteError> {
        self.0.write(format!("route- {ip}"));
        Ok(())
    }
}

/// The first SVIDs of the dev source, and whose it was asked for and how long.
pub(crate) struct WatchedSource {
    dev: Arc<DevSource>,
    asked: Diary,
    issued: Mutex<Vec<Issued>>,
}

/// What one subscriber was told first, and where more can be said.
struct Issued {
    pod: String,
    first: SvidState,
    sender: Weak<watch::Sender<SvidState>>,
}

impl WatchedSource {
    /// Takes the SVIDs of a pod back, or gives it its first ones again.
    pub(crate) fn set_revoked(&self, pod: &str, is_revoked: bool) {
        for issued in self.issued.lock().expect("no panic while held").iter().filter(|issued| issued.pod == pod) {
            let state =
                if is_revoked { SvidState::Revoked("as the test says".to_owned()) } else { issued.first.clone() };
            if let Some(sender) = issued.sender.upgrade() {
                sender.send_replace(state);
            }
        }
    }
}

impl IdentitySource for WatchedSource {
    fn subscribe(&self, who: IdentityRequest) -> Subscription {
        self.asked.write(format!("{} of {}", who.spiffe_id, who.pod_uid));
        let (pod, diary) = (who.pod_uid.to_string(), self.asked.clone());
        let first = self.dev.subscribe(who).borrow().clone();
        let (sender, subscription) = watch::channel(first.clone());
        let sender = Arc::new(sender);
        let issued = Issued { pod: pod.clone(), first, sender: Arc::downgrade(&sender) };
        self.issued.lock().expect("no panic while held").push(issued);
        tokio::spawn(async move {
            sender.closed().await;
            diary.write(format!("{pod} is forgotten"));
        });
        subscription
    }

    fn trust_bundles(&self) -> watch::Receiver<Arc<TrustBundles>> {
        self.dev.trust_bundles()
    }

    fn follow(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Arc::clone(&self.dev).follow()
    }
}

/// A bundle that knows everybody or nobody.
pub(crate) struct FakePolicy(watch::Sender<u64>, std::sync::atomic::AtomicBool);

impl FakePolicy {
    pub(crate) fn set_knows(&self, knows: bool) {
        self.1.store(knows, std::sync::atomic::Ordering::SeqCst);
        self.0.send_modify(|count| *count += 1);
    }
}

impl PolicyView for FakePolicy {
    fn knows(&self, _: &EndpointSpec) -> bool {
        self.1.load(std::sync::atomic::Ordering::SeqCst)
    }

    fn decides(&self) -> bool {
        true
    }

    fn revision(&self) -> String {
        String::from("rev-7")
    }

    fn watch(&self) -> watch::Receiver<u64> {
        self.0.subscribe()
    }
}

/// A supervisor's control side with fakes around it.
pub(crate) struct Node {
    pub(crate) control: Control,
    pub(crate) table: Arc<EndpointTable>,
    pub(crate) plane: Arc<FakePlane>,
    pub(crate) policy: Arc<FakePolicy>,
    pub(crate) identity: Arc<WatchedSource>,
    pub(crate) diary: Diary,
    /// SVIDs that somebody asked for.
    pub(crate) asked: Diary,
    _dir: tempfile::TempDir,
}

pub(crate) fn fast() -> Timing {
    let short = Duration::from_millis(5);
    Timing {
        first_retry: short,
        last_retry: Duration::from_millis(20),
        status_gap: Duration::from_millis(1),
        // Time to see what is before them, also on a busy machine.
        svid_deadline: Duration::from_secs(5),
        cut_deadline: Duration::from_secs(30),
        first_reconnect: short,
        last_reconnect: Duration::from_millis(50),
    }
}

impl Node {
    pub(crate) fn start() -> Self {
        Self::with(fast())
    }

    pub(crate) fn with(timing: Timing) -> Self {
        let ca = DevCa::generate().expect("a CA");
        let (diary, asked) = (Diary::default(), Diary::default());
        let plane = Arc::new(FakePlane { diary: diary.clone(), ..FakePlane::default() });
        let policy = Arc::new(FakePolicy(watch::Sender::new(0), true.into()));
        let dev = Arc::new(DevSource::new(true, ca).expect("dev mode"));
        let identity = Arc::new(WatchedSource { dev, asked: asked.clone(), issued: Mutex::default() });
        let table = Arc::new(EndpointTable::default());
        let dir = tempfile::tempdir().expect("a directory");
        let means = Services {
            plane: plane.clone(),
            identity: identity.clone(),
            credentials: Arc::default(),
            routes: Arc::new(FakeRoutes(diary.clone())),
            policy: policy.clone(),
            sockets: Arc::default(),
            table: Arc::clone(&table),
            pair: Pair { slot: 0, run_dir: RunDir::open(&dir.path().join("run"), None).expect("created") },
            timing,
        };
        let (control, service) = Control::new(means);
        tokio::spawn(service);
        Self { control, table, plane, policy, identity, diary, asked, _dir: dir }
    }

    /// Calls novalet at `socket`, which must be served by `novalet_uid`.
    pub(crate) fn call(&self, socket: &Path, novalet_uid: u32) -> tokio::task::JoinHandle<std::convert::Infallible> {
        self.call_as(None, socket, novalet_uid)
    }

    /// The same as the instance of one workload.
    pub(crate) fn call_as(
        &self,
        dedicated: Option<&str>,
        socket: &Path,
        novalet_uid: u32,
    ) -> tokio::task::JoinHandle<std::convert::Infallible> {
        let dedicated = dedicated.map(|workload| WorkloadId::new(workload).expect("a workload id"));
        let client = Client {
            socket: socket.to_owned(),
            novalet_uid,
            introduction: Introduction { instance: "a".into(), slot: 0, dedicated },
            control: self.control.clone(),
            policy: self.policy.clone(),
            timing: fast(),
        };
        tokio::spawn(client.run())
    }

    pub(crate) fn endpoint(&self, pod: &str) -> Arc<Endpoint> {
        let now = self.table.load();
        now.iter().find(|endpoint| endpoint.spec().pod_uid.as_str() == pod).cloned().expect("the endpoint is known")
    }
}

/// Waits until `condition` holds.
pub(crate) async fn until(what: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(DEADLINE, wait).await.unwrap_or_else(|_| panic!("never: {what}"));
}
