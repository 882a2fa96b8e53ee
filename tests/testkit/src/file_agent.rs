//! A node agent that knows nothing but the node's file of endpoints, and tells each instance how many there are.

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

use crate::{Plan, Source, rows, token};

impl Plan {
    /// The same on a node with an agent, which both instances call. It serves until the test's process ends.
    pub fn with_agent(self) -> Self {
        let prepare = |dir: &Path, _: &_| {
            if !dir.ends_with("b") {
                start(dir);
            }
        };
        Self { source: Source::Agent, prepare, ..self }
    }
}

struct Agent {
    endpoints: Vec<Endpoint>,
    /// Instances that have a stream now.
    live: watch::Sender<u32>,
}

/// Listens on `novalet.sock` in the node's folder.
fn start(dir: &Path) {
    let text = std::fs::read_to_string(dir.join("endpoints.yaml")).expect("the file of endpoints");
    let agent = Agent { endpoints: rows::endpoints(&text).iter().map(endpoint).collect(), live: watch::Sender::new(0) };
    let socket = dir.join("novalet.sock");
    let (ready, is_ready) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let incoming = UnixListenerStream::new(UnixListener::bind(socket).expect("a free path"));
            ready.send(()).expect("somebody waits");
            let service = SupervisorControlServer::new(agent);
            tonic::transport::Server::builder().serve_with_incoming(service, incoming).await.expect("served");
        });
    });
    is_ready.recv().expect("it listens");
}

#[tonic::async_trait]
impl SupervisorControl for Agent {
    type SyncEndpointsStream = ReceiverStream<Result<EndpointUpdate, Status>>;

    async fn sync_endpoints(
        &self,
        request: Request<Streaming<SupervisorAck>>,
    ) -> Result<Response<Self::SyncEndpointsStream>, Status> {
        let (updates, outgoing) = mpsc::channel(1);
        let (endpoints, live, mut acks) = (self.endpoints.clone(), self.live.clone(), request.into_inner());
        live.send_modify(|count| *count += 1);
        let mut news = live.subscribe();
        tokio::spawn(async move {
            let telling = async {
                for revision in 1.. {
                    let live_slots = *news.borrow_and_update();
                    let op = Some(Op::Snapshot(Snapshot { endpoints: endpoints.clone() }));
                    let update = EndpointUpdate { op, revision, epoch: 1, live_slots };
                    if updates.send(Ok(update)).await.is_err() || news.changed().await.is_err() {
                        return;
                    }
                }
            };
            let listening = async { while let Ok(Some(_)) = acks.message().await {} };
            tokio::select! {
                () = telling => {}
                () = listening => {}
            }
            live.send_modify(|count| *count -= 1);
        });
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }
}

/// A row of the file as the agent says it.
fn endpoint(row: &Value) -> Endpoint {
    let text = |key: &str| row[key].as_str().expect("a text").to_owned();
    let (workload, pod) = (text("workload_id"), text("pod_uid"));
    let hybrid = HybridVsock {
        file: "v.sock".to_owned(),
        vmm_uid: nix::unistd::getuid().as_raw(),
        vmm_gid: 0,
        half_close: row["backend"]["hybrid"]["half_close"] == true,
    };
    Endpoint {
        spiffe_id: format!("spiffe://dev.invalid/t/{}/w/{workload}", text("tenant")),
        workload_id: workload,
        boot_token: token(&pod).to_vec(),
        pod_uid: pod,
        generation: 1,
        workload_ip: text("workload_ip"),
        backend: Some(Backend::Hybrid(hybrid)),
        ports: row["ports"].as_array().into_iter().flatten().map(port).collect(),
        isolation: "shared".to_owned(),
        state: State::Ready.into(),
        limits: Some(Limits { max_connections: number(&row["limits"]["max_connections"]), ..Limits::default() }),
        ..Endpoint::default()
    }
}

fn port(row: &Value) -> Port {
    Port {
        name: row["name"].as_str().expect("a name").to_owned(),
        port: number(&row["port"]),
        target_port: number(&row["target_port"]),
        mode: if row["mode"] == "tcp" { Mode::Tcp } else { Mode::Mtls }.into(),
        protocol: if row["protocol"] == "tcp" { Proto::Raw } else { Proto::Http }.into(),
        ..Port::default()
    }
}

/// 0, which stands for the default, where the file says nothing.
fn number(value: &Value) -> u32 {
    value.as_u64().and_then(|number| number.try_into().ok()).unwrap_or_default()
}
