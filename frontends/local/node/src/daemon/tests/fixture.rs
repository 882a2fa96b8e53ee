//! A daemon on a thread of the test.

use std::fs::{self, File};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use nova_agent::host::sockets;
use nova_engine::input::Input;
use nova_engine::{Evaluator, Policy};
use nova_local::client::Client;
use nova_local::grant;
use nova_local::home::Home;
use nova_local_api::{
    Call, Create, Error, ErrorCode, Inspect, Remove, Request, Start, Wait, WaitCondition, WorkloadInfo, WorkloadSpec,
    WorkloadStatus,
};
use nova_proto::admin::Response;
use nova_proto::ids::ImageDigest;
use nova_proto::spec::Runtime;
use serde_json::json;
use tempfile::TempDir;
use tokio::sync::oneshot;

use super::fake_agent::FakeAgent;
use crate::config::{self, Allocation};
use crate::daemon::node::Node;
use crate::{daemon, offline, pki};

pub(super) const ID: &str = "0123456789ab";
pub(super) const OTHER_ID: &str = "ba9876543210";

/// A state directory with one image, and its daemon.
pub(super) struct TestNode {
    pub(super) home: Home,
    pub(super) agent: Arc<FakeAgent>,
    daemon: Option<Daemon>,
    _dir: TempDir,
}

struct Daemon {
    kill: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl TestNode {
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let home = Home::at(&dir.path().join("nova")).unwrap();
        config::write(&home, &Allocation::load(&home).unwrap()).unwrap();
        pki::create(&home).unwrap();

        let image_dir = home.join("images").join(image_id().as_str().trim_start_matches("sha256:"));
        fs::create_dir_all(&image_dir).unwrap();
        fs::write(image_dir.join("config.json"), r#"{"config": {}}"#).unwrap();

        let mut node = Self { agent: Arc::new(FakeAgent::new(&home)), home, daemon: None, _dir: dir };
        node.start_daemon();
        node
    }

    pub(super) fn start_daemon(&mut self) {
        let allocation = Allocation::load(&self.home).unwrap();
        let node = Arc::new(Node::new(&self.home, allocation, Arc::<FakeAgent>::clone(&self.agent)));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();

        let context = runtime.enter();
        let listener = sockets::listen(&self.home.api_socket(), 0o600, None).unwrap();
        // The daemon would end the process if this file were deleted.
        let pid_file = File::open("/dev/null").unwrap();
        daemon::start(&node, listener, pid_file).unwrap().detach_all();
        drop(context);

        let (kill, killed) = oneshot::channel();
        let thread = thread::spawn(move || _ = runtime.block_on(killed));
        self.daemon = Some(Daemon { kill, thread });
    }

    /// Drops the daemon's tasks wherever they are, as a crash does.
    pub(super) fn kill_daemon(&mut self) {
        if let Some(Daemon { kill, thread }) = self.daemon.take() {
            drop(kill);
            thread.join().unwrap();
        }
    }

    pub(super) fn client(&self) -> Client {
        assert!(self.daemon.is_some(), "the client would run this program as the node");
        Client::new(&self.home, || {})
    }

    /// Calls the daemon, or else the code of `nova node call`.
    pub(super) fn try_call<C: Call>(&self, call: C) -> Result<C::Output, Error> {
        if self.daemon.is_some() {
            return self.client().call(call);
        }

        let request = serde_json::to_vec::<Request>(&call.into()).unwrap();
        let mut response = Vec::new();
        offline::serve_one(&self.home, request.as_slice(), &mut response).unwrap();
        serde_json::from_slice::<Response<C::Output, Error>>(&response).unwrap().into()
    }

    #[track_caller]
    pub(super) fn call<C: Call>(&self, call: C) -> C::Output {
        self.try_call(call).unwrap()
    }

    #[track_caller]
    pub(super) fn error_code(&self, call: impl Call) -> ErrorCode {
        self.try_call(call).err().expect("the call should fail").code
    }

    /// Creates and starts a workload.
    pub(super) fn run(&self, spec: WorkloadSpec) {
        let id = spec.pod_uid.clone();
        self.call(Create::new(spec));
        self.call(Start { id, generation: None, attach: false });
    }

    pub(super) fn wait(&self, until: WaitCondition) -> WorkloadStatus {
        self.call(Wait { id: ID.into(), until, generation: None })
    }

    pub(super) fn inspect(&self) -> WorkloadInfo {
        self.call(Inspect { id: ID.into() })
    }

    pub(super) fn count_files(&self, dir: &str) -> usize {
        fs::read_dir(self.home.join(dir)).map_or(0, Iterator::count)
    }

    /// Returns whether the shared supervisor's bundle lets the job connect to port 22 of `host`.
    pub(super) fn allows(&self, host: &str) -> bool {
        let bundle = fs::read(config::bundle_path(&self.home, None)).unwrap();
        let policy = Policy::load(nova_engine::dangerous_unverified(&bundle).unwrap()).unwrap();
        Evaluator::new().decide(&policy, &Input::egress_opaque("local/job", &host.parse().unwrap(), 22)).allow
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.kill_daemon();
    }
}

pub(super) fn image_id() -> ImageDigest {
    ImageDigest::new(format!("sha256:{}", "a".repeat(64))).unwrap()
}

pub(super) fn job() -> WorkloadSpec {
    let mut spec = WorkloadSpec { name: "job".into(), pod_uid: ID.into(), ..WorkloadSpec::default() };
    spec.guest.image = Some(image_id().to_string());
    spec.guest.runtime = Some(Runtime::Container);
    spec
}

pub(super) fn other_job() -> WorkloadSpec {
    WorkloadSpec { name: "other".into(), pod_uid: OTHER_ID.into(), ..job() }
}

pub(super) fn with_secret(mut spec: WorkloadSpec) -> Create {
    let secret = json!({
        "credential": "key-1", "variable": "KEY", "hosts": ["a.test"], "headers": ["authorization"], "parameters": [],
    });
    spec.secrets.push(serde_json::from_value(secret).unwrap());
    spec.grants.push(grant::parse("https://a.test").unwrap());

    Create { secret_values: [("key-1".into(), "hunter2".into())].into(), ..Create::new(spec) }
}

pub(super) fn removal() -> Remove {
    Remove { id: ID.into(), force: false, volumes: false, discard: false }
}
