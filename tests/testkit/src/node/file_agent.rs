//! A minimal node agent that serves the contents of `endpoints.yaml` and reports the number of live supervisors.

use std::path::Path;

use nova_proto::control::endpoint::Backend;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::port::{Mode, Proto};
use nova_proto::control::supervisor_control_server::{SupervisorControl, SupervisorControlServer};
use nova_proto::control::{Endpoint, EndpointUpdate, HybridVsock, Limits, Port, Snapshot, State, SupervisorAck};
use serde_json::Value;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tonic::{Request, Response, Status, Streaming};

use crate::{EndpointSource, Node, NodeOptions, boot_token, yaml_patch};

impl NodeOptions {
    /// Serves endpoints from a fake node agent shared by both supervisors. The agent runs until the test process exits.
    pub fn with_agent(self) -> Self {
        let prepare = |dir: &Path, _: &_| {
            if !dir.ends_with("b") {
                start(dir);
            }
        };
        Self { source: EndpointSource::Agent, prepare, ..self }
    }
}

impl Node {
    /// Returns the contents of `endpoints.yaml` as a node agent would send them.
    pub fn endpoint_messages(&self) -> Vec<Endpoint> {
        read_endpoints(self.dir.path())
    }
}

struct FileAgent {
    endpoints: Vec<Endpoint>,
    /// Number of supervisors with an open stream.
    live: watch::Sender<u32>,
}

/// Starts the agent on the control socket in the node's directory.
fn start(dir: &Path) {
    let agent = FileAgent { endpoints: read_endpoints(dir), live: watch::Sender::new(0) };
    let socket = dir.join("novalet.sock");
    let (ready_tx, ready_rx) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let incoming = UnixListenerStream::new(UnixListener::bind(socket).unwrap());
            ready_tx.send(()).unwrap();
            let service = SupervisorControlServer::new(agent);
            tonic::transport::Server::builder().serve_with_incoming(service, incoming).await.unwrap();
        });
    });

    ready_rx.recv().unwrap();
}

#[tonic::async_trait]
impl SupervisorControl for FileAgent {
    type SyncEndpointsStream = ReceiverStream<Result<EndpointUpdate, Status>>;

    async fn sync_endpoints(
        &self,
        request: Request<Streaming<SupervisorAck>>,
    ) -> Result<Response<Self::SyncEndpointsStream>, Status> {
        let (updates, outgoing) = mpsc::channel(1);
        let endpoints = self.endpoints.clone();
        let live = self.live.clone();
        let mut acks = request.into_inner();
        live.send_modify(|count| *count += 1);

        let mut live_rx = live.subscribe();
        tokio::spawn(async move {
            let send_updates = async {
                for revision in 1.. {
                    let live_slots = *live_rx.borrow_and_update();
                    let op = Some(Op::Snapshot(Snapshot { endpoints: endpoints.clone(), ..Snapshot::default() }));
                    let update = EndpointUpdate { op, revision, epoch: 1, live_slots };
                    if updates.send(Ok(update)).await.is_err() || live_rx.changed().await.is_err() {
                        return;
                    }
                }
            };

            let drain_acks = async { while let Ok(Some(_)) = acks.message().await {} };
            tokio::select! {
                () = send_updates => {}
                () = drain_acks => {}
            }

            live.send_modify(|count| *count -= 1);
        });

        Ok(Response::new(ReceiverStream::new(outgoing)))
    }
}

fn read_endpoints(dir: &Path) -> Vec<Endpoint> {
    let text = std::fs::read_to_string(dir.join("endpoints.yaml")).unwrap();
    yaml_patch::endpoints(&text).iter().map(endpoint).collect()
}

/// Converts an entry of `endpoints.yaml` to its protobuf form.
fn endpoint(entry: &Value) -> Endpoint {
    let text = |key: &str| entry[key].as_str().unwrap().to_owned();
    let workload = text("workload_id");
    let pod = text("pod_uid");

    let hybrid = HybridVsock {
        file: "v.sock".to_owned(),
        vmm_uid: nix::unistd::getuid().as_raw(),
        vmm_gid: 0,
        half_close: entry["backend"]["hybrid"]["half_close"] == true,
    };

    Endpoint {
        spiffe_id: format!("spiffe://dev.invalid/t/{}/w/{workload}", text("tenant")),
        workload_id: workload,
        boot_token: boot_token(&pod).to_vec(),
        pod_uid: pod,
        generation: 1,
        workload_ip: text("workload_ip"),
        backend: Some(Backend::Hybrid(hybrid)),
        ports: entry["ports"].as_array().into_iter().flatten().map(port).collect(),
        isolation: "shared".to_owned(),
        state: State::Ready.into(),
        limits: Some(Limits {
            max_connections: u32_or_default(&entry["limits"]["max_connections"]),
            ..Limits::default()
        }),
        ..Endpoint::default()
    }
}

fn port(entry: &Value) -> Port {
    let mode = match entry["mode"].as_str() {
        Some("tcp") => Mode::Tcp,
        Some("tls") => Mode::Tls,
        _ => Mode::Mtls,
    };
    let protocol = match entry["protocol"].as_str() {
        Some("tcp") => Proto::Raw,
        Some("grpc") => Proto::Grpc,
        _ => Proto::Http,
    };

    Port {
        name: entry["name"].as_str().unwrap().to_owned(),
        port: u32_or_default(&entry["port"]),
        target_port: u32_or_default(&entry["target_port"]),
        mode: mode.into(),
        protocol: protocol.into(),
        ..Port::default()
    }
}

/// Returns the number, or 0 (the protobuf default) if the value is absent.
fn u32_or_default(value: &Value) -> u32 {
    value.as_u64().and_then(|number| number.try_into().ok()).unwrap_or_default()
}
