//! Shared test fixtures: a running `nova-agent` and a scriptable mock supervisor.
#![allow(unreachable_pub, reason = "module of a test binary")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_agent::admin::client::{ClientError, send_request};
use nova_agent::admin::{AdminRequest, NodeStatus};
use nova_agent::history::Step;
use nova_agent::pods::{Phase as PodPhase, PodStatus};
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::supervisor_ack::Kind;
use nova_proto::control::supervisor_control_client::SupervisorControlClient;
use nova_proto::control::{
    AddressUpdate, Applied, Endpoint, EndpointStatus, EndpointUpdate, Hello, Phase, State, SupervisorAck,
};
use nova_testkit::programs::write_script;
use nova_testkit::{TIMEOUT, wait_for};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Wrapper command that runs the agent as root in a new user namespace, as the demo does.
pub const ROOTLESS: [&str; 5] = ["unshare", "--user", "--map-root-user", "--net", "--mount"];

/// Renders one entry of the placements file, followed by the `extra` lines.
pub fn placement(pod: &str, ip: &str, extra: &str) -> String {
    format!(
        "  - workload_id: {pod}\n    tenant: t\n    pod_uid: {pod}\n    workload_ip: {ip}\n    drain_timeout_ms: 300\n    \
         ports: [{{name: https, port: 443, target_port: 8080, mode: mtls, protocol: http}}]\n    \
         guest: {{command: [/nova/nova-lab, app]}}\n{extra}"
    )
}

/// Renders an entry whose drain only `DRAINED` can end before the test times out.
pub fn slow_draining(pod: &str, ip: &str) -> String {
    placement(pod, ip, "").replace("drain_timeout_ms: 300", "drain_timeout_ms: 600000")
}

/// Installs `script` as the guest programs under `dir`, and returns their directory.
pub fn install_guest_script(dir: &Path, script: &str) -> String {
    let bin = dir.join("bin");
    fs::create_dir(&bin).unwrap();
    for program in ["nova-init", "nova-relay"] {
        write_script(&bin.join(program), script);
    }
    bin.display().to_string()
}

pub fn agent_command() -> Command {
    Command::new(env!("CARGO_BIN_EXE_nova-agent"))
}

pub fn send_signal(pid: u32, signal: Signal) {
    kill(Pid::from_raw(pid.cast_signed()), signal).unwrap();
}

pub fn phase(status: &NodeStatus, pod: &str) -> Option<PodPhase> {
    status.pods.iter().find(|entry| entry.status.pod_uid == pod).map(|entry| entry.status.phase)
}

pub fn steps(status: &NodeStatus, pod: &str) -> Vec<Step> {
    status.history.iter().filter(|event| event.pod_uid == pod).map(|event| event.step).collect()
}

/// An agent process in its own temporary directory. Killed on drop.
pub struct Agent {
    pub dir: tempfile::TempDir,
    pub child: Child,
}

impl Agent {
    /// Starts an agent with the `placements` entries and `extra` arguments. No guests are launched unless `extra`
    /// contains `--guests`.
    pub fn start(placements: &str, extra: &[&str]) -> Self {
        Self::start_with(tempfile::tempdir().unwrap(), &[], placements, extra)
    }

    /// Like [`Self::start`], but in `dir` and through `wrapper`, a command that executes its arguments.
    pub fn start_with(dir: tempfile::TempDir, wrapper: &[&str], placements: &str, extra: &[&str]) -> Self {
        std::fs::write(dir.path().join("placements.yaml"), format!("endpoints:\n{placements}")).unwrap();
        let child = Self::spawn(dir.path(), wrapper, extra);
        Self { dir, child }
    }

    /// Kills the agent with SIGKILL to simulate a crash.
    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    pub fn wait_for_exit(&mut self) -> ExitStatus {
        wait_for("the agent to exit", || self.child.try_wait().unwrap())
    }

    /// Connects a mock supervisor in slot 0.
    pub async fn supervisor(&self) -> MockSupervisor {
        MockSupervisor::connect(&self.path("control.sock"), 0).await
    }

    /// Starts a new agent in the same directory after the previous one has exited.
    pub fn respawn(&mut self, wrapper: &[&str], extra: &[&str]) {
        self.child = Self::spawn(self.dir.path(), wrapper, extra);
    }

    fn spawn(dir: &Path, wrapper: &[&str], extra: &[&str]) -> Child {
        let path = |name: &str| dir.join(name).display().to_string();
        let mut argv: Vec<String> = wrapper.iter().map(|arg| (*arg).to_owned()).collect();
        argv.extend([env!("CARGO_BIN_EXE_nova-agent").to_owned(), "run".into()]);
        argv.extend(["--placements".into(), path("placements.yaml"), "--control-socket".into(), path("control.sock")]);
        argv.extend(["--guest-root".into(), path("guests"), "--run-dir".into(), path("run")]);
        argv.extend(["--drain-margin-ms".into(), "200".into()]);
        argv.extend(extra.iter().map(|arg| (*arg).to_owned()));

        for default_arg in [["--guests", "none"], ["--ip-cooldown-ms", "300"]] {
            if !extra.contains(&default_arg[0]) {
                argv.extend(default_arg.map(String::from));
            }
        }

        let (program, args) = argv.split_first().unwrap();
        let mut command = Command::new(program);
        command.args(args).env("NOVA_TEST_MARK", dir).stdin(Stdio::null()).stderr(Stdio::piped());
        command.spawn().unwrap()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn write_placements(&self, placements: &str) {
        // Replace the file atomically, as editors do.
        let temp_path = self.path("placements.new");
        std::fs::write(&temp_path, format!("endpoints:\n{placements}")).unwrap();
        std::fs::rename(temp_path, self.path("placements.yaml")).unwrap();
    }

    /// Sends a request whose result is a pod or nothing.
    pub fn admin_request(&self, request: &AdminRequest) -> Result<Option<PodStatus>, ClientError> {
        self.call(request)
    }

    pub fn call<T: DeserializeOwned>(&self, request: &AdminRequest) -> Result<T, ClientError> {
        wait_for("the admin socket", || match send_request(&self.path("run"), request) {
            Err(ClientError::NotRunning { .. }) => None,
            result => Some(result),
        })
    }

    pub fn status(&self) -> NodeStatus {
        self.call(&AdminRequest::Status).unwrap()
    }

    /// Like [`Self::until`], but async, so that a mock supervisor on the same runtime keeps running.
    pub async fn eventually(&self, name: &str, predicate: impl Fn(&NodeStatus) -> bool) -> NodeStatus {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = self.status();
            if predicate(&status) {
                return status;
            }
            assert!(Instant::now() < deadline, "timed out waiting for {name}; last status: {status:#?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub async fn eventually_in_phase(&self, pod: &str, expected: PodPhase) -> NodeStatus {
        self.eventually(&format!("pod {pod} to be {expected:?}"), |status| phase(status, pod) == Some(expected)).await
    }

    pub fn until_in_phase(&self, pod: &str, expected: PodPhase) -> NodeStatus {
        self.until(&format!("pod {pod} to be {expected:?}"), |status| phase(status, pod) == Some(expected))
    }

    /// Polls the status until it satisfies `predicate`.
    pub fn until(&self, name: &str, predicate: impl Fn(&NodeStatus) -> bool) -> NodeStatus {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = self.status();
            if predicate(&status) {
                return status;
            }
            assert!(Instant::now() < deadline, "timed out waiting for {name}; last status: {status:#?}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        // Guests and supervisors can outlive the agent, so a failed test would leak them.
        for pid in leftover_pids(self.dir.path()) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

/// Returns the PIDs of processes with `dir` on their command line, which covers guests, muxers, supervisors and
/// launchers.
pub fn leftover_pids(dir: &Path) -> Vec<i32> {
    pids_with("cmdline", dir.display().to_string().as_bytes())
}

/// Returns the PIDs of processes whose `/proc/<pid>/<file>` contains `needle`.
pub fn pids_with(file: &str, needle: &[u8]) -> Vec<i32> {
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let matching = processes.filter_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let content = fs::read(entry.path().join(file)).ok()?;
        content.windows(needle.len()).any(|window| window == needle).then_some(pid)
    });
    matching.collect()
}

/// A `SyncEndpoints` client whose acknowledgements are scripted by the test.
pub struct MockSupervisor {
    acks: mpsc::Sender<SupervisorAck>,
    updates: tonic::Streaming<EndpointUpdate>,
}

impl MockSupervisor {
    pub async fn connect(socket: &Path, slot: u32) -> Self {
        let hello = Hello { instance: format!("test-{slot}"), slot, ..Hello::default() };
        Self::connect_with(socket, Kind::Hello(hello)).await.unwrap()
    }

    pub async fn connect_with(socket: &Path, first: Kind) -> Result<Self, tonic::Status> {
        let deadline = Instant::now() + TIMEOUT;
        let channel = loop {
            let endpoint = tonic::transport::Endpoint::try_from(format!("unix://{}", socket.display())).unwrap();
            match endpoint.connect().await {
                Ok(channel) => break channel,
                Err(error) => assert!(Instant::now() < deadline, "timed out connecting to the control socket: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };

        let (acks, stream) = mpsc::channel(64);
        acks.send(SupervisorAck { kind: Some(first) }).await.unwrap();
        let updates = SupervisorControlClient::new(channel).sync_endpoints(ReceiverStream::new(stream)).await?;
        Ok(Self { acks, updates: updates.into_inner() })
    }

    /// Returns the next update that is not one of the address table.
    pub async fn try_next(&mut self) -> Result<EndpointUpdate, tonic::Status> {
        loop {
            let update = self.receive().await?;
            if !matches!(update.op, Some(Op::Addresses(_))) {
                return Ok(update);
            }
        }
    }

    /// Returns the next update, which must be one of the address table, and acknowledges it.
    pub async fn next_addresses(&mut self) -> AddressUpdate {
        let EndpointUpdate { op, revision, .. } = self.receive().await.unwrap();
        let Some(Op::Addresses(update)) = op else { panic!("expected addresses, got {op:?}") };

        self.acks.send(SupervisorAck { kind: Some(Kind::Applied(Applied { revision })) }).await.unwrap();
        update
    }

    async fn receive(&mut self) -> Result<EndpointUpdate, tonic::Status> {
        let update = tokio::time::timeout(TIMEOUT, self.updates.message()).await.unwrap();
        update.map(|update| update.unwrap())
    }

    pub async fn next(&mut self) -> EndpointUpdate {
        self.try_next().await.unwrap()
    }

    /// Returns the next update, which must be an upsert.
    pub async fn next_upsert(&mut self) -> Endpoint {
        match self.next().await.op {
            Some(Op::Upsert(endpoint)) => endpoint,
            other => panic!("expected an upsert, got {other:?}"),
        }
    }

    /// Returns the first endpoint received, in the snapshot or in a later upsert.
    pub async fn first_endpoint(&mut self) -> Endpoint {
        match self.next().await.op {
            Some(Op::Snapshot(mut snapshot)) if !snapshot.endpoints.is_empty() => snapshot.endpoints.remove(0),
            _ => self.next_upsert().await,
        }
    }

    /// Expects a `DRAINING` endpoint, reports it as drained and returns it.
    pub async fn complete_drain(&mut self) -> Endpoint {
        let draining = self.next_upsert().await;
        assert_eq!(draining.state(), State::Draining, "{draining:?}");
        self.ack(&draining, Phase::Drained).await;
        draining
    }

    pub async fn ack(&self, endpoint: &Endpoint, phase: Phase) {
        let pod_uid = endpoint.pod_uid.clone();
        let generation = endpoint.generation;
        let status = EndpointStatus { pod_uid, generation, phase: phase as i32, ..EndpointStatus::default() };
        self.send(Kind::Status(status)).await;
    }

    pub async fn send(&self, kind: Kind) {
        self.acks.send(SupervisorAck { kind: Some(kind) }).await.unwrap();
    }
}
