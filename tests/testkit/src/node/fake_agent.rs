//! A scriptable node agent for tests of the control protocol.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use nova_proto::control as proto;
use nova_proto::control::endpoint::Backend;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::supervisor_ack::Kind;
use nova_proto::control::supervisor_control_server::{SupervisorControl, SupervisorControlServer};
use prost::Message;
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tonic::{Request, Response, Streaming};

/// Upper bound on any wait, generous enough for thousands of endpoints on a heavily loaded machine.
pub const SESSION_TIMEOUT: Duration = Duration::from_secs(60);

/// The agent's end of one `SyncEndpoints` stream.
pub struct Session {
    acks: Streaming<proto::SupervisorAck>,
    updates: mpsc::Sender<Result<proto::EndpointUpdate, tonic::Status>>,
    revision: u64,
}

impl Session {
    pub async fn next(&mut self) -> Kind {
        let next = tokio::time::timeout(SESSION_TIMEOUT, self.acks.message()).await.unwrap();
        next.unwrap().unwrap().kind.unwrap()
    }

    /// Sends `op` with the next revision.
    pub async fn send(&mut self, op: Op) {
        self.revision += 1;
        self.send_with_revision(self.revision, 1, op).await;
    }

    pub async fn send_with_revision(&mut self, revision: u64, epoch: u64, op: Op) {
        self.revision = revision;
        self.send_update(proto::EndpointUpdate { op: Some(op), revision, epoch, live_slots: 0 }).await;
    }

    /// Sends `op` with the next revision and the given number of live supervisors.
    pub async fn send_with_live_slots(&mut self, live_slots: u32, op: Op) {
        self.revision += 1;
        self.send_update(proto::EndpointUpdate { op: Some(op), revision: self.revision, epoch: 1, live_slots }).await;
    }

    async fn send_update(&self, update: proto::EndpointUpdate) {
        self.updates.send(Ok(update)).await.unwrap();
    }

    /// Waits until a pod generation reports `phase`, and returns that status.
    pub async fn wait_for_phase(&mut self, pod: &str, generation: u64, phase: proto::Phase) -> proto::EndpointStatus {
        let mut received = Vec::new();
        loop {
            let next = tokio::time::timeout(SESSION_TIMEOUT, self.next());
            let Ok(kind) = next.await else {
                panic!("timed out waiting for {phase:?} of {pod} generation {generation}; received {received:?}")
            };

            if let Kind::Status(status) = kind {
                if status.pod_uid == pod && status.generation == generation && status.phase() == phase {
                    return status;
                }
                received.push((status.pod_uid, status.generation, status.phase, status.reason));
            }
        }
    }

    pub async fn wait_for_applied(&mut self) -> u64 {
        loop {
            if let Kind::Applied(applied) = self.next().await {
                return applied.revision;
            }
        }
    }

    /// Returns whether the supervisor closes the stream before the timeout.
    pub async fn wait_closed(mut self) -> bool {
        let end = async { while let Ok(Some(_)) = self.acks.message().await {} };
        tokio::time::timeout(SESSION_TIMEOUT, end).await.is_ok()
    }
}

struct ControlService(mpsc::Sender<Session>);

#[tonic::async_trait]
impl SupervisorControl for ControlService {
    type SyncEndpointsStream = ReceiverStream<Result<proto::EndpointUpdate, tonic::Status>>;

    async fn sync_endpoints(
        &self,
        request: Request<Streaming<proto::SupervisorAck>>,
    ) -> Result<Response<Self::SyncEndpointsStream>, tonic::Status> {
        let (updates, outgoing) = mpsc::channel(16);
        let session = Session { acks: request.into_inner(), updates, revision: 0 };
        self.0.send(session).await.map_err(|_| tonic::Status::unavailable("test has finished"))?;
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }
}

/// A listening fake node agent. [`Self::accept`] returns each incoming stream.
pub struct FakeNodeAgent {
    pub socket: PathBuf,
    sessions: mpsc::Receiver<Session>,
    server: tokio::task::JoinHandle<()>,
    _dir: Option<tempfile::TempDir>,
}

impl FakeNodeAgent {
    pub fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut agent = Self::start_at(dir.path().join("novalet.sock"));
        agent._dir = Some(dir);
        agent
    }

    pub fn start_at(socket: PathBuf) -> Self {
        let _result = std::fs::remove_file(&socket);
        let listener = UnixListener::bind(&socket).unwrap();

        let (sender, sessions) = mpsc::channel(4);
        let service = SupervisorControlServer::new(ControlService(sender));
        let server = tokio::spawn(async move {
            let incoming = UnixListenerStream::new(listener);
            let _result = tonic::transport::Server::builder()
                .initial_stream_window_size(proto::STREAM_WINDOW)
                .initial_connection_window_size(proto::CONNECTION_WINDOW)
                .serve_with_incoming(service, incoming)
                .await;
        });
        Self { socket, sessions, server, _dir: None }
    }

    /// Returns the next stream and its `Hello` message.
    pub async fn accept(&mut self) -> (Session, proto::Hello) {
        let session = tokio::time::timeout(SESSION_TIMEOUT, self.sessions.recv()).await.unwrap();
        let mut session = session.unwrap();
        match session.next().await {
            Kind::Hello(hello) => (session, hello),
            other => panic!("expected a hello as the first message, got {other:?}"),
        }
    }

    pub fn stop(&self) {
        self.server.abort();
    }
}

impl Drop for FakeNodeAgent {
    fn drop(&mut self) {
        self.server.abort();
    }
}

/// Returns an endpoint message. `cid` is also the last octet of its IP address.
pub fn endpoint(pod: &str, generation: u64, cid: u32, state: proto::State) -> proto::Endpoint {
    proto::Endpoint {
        workload_id: "x".into(),
        spiffe_id: "spiffe://dev.invalid/t/t/w/x".into(),
        pod_uid: pod.into(),
        generation,
        workload_ip: format!("10.64.3.{cid}"),
        backend: Some(Backend::VsockCid(cid)),
        ports: vec![port("https", 443)],
        isolation: "shared".into(),
        state: state as i32,
        boot_token: vec![7; 16],
        drain_timeout_ms: Some(60_000),
        ..proto::Endpoint::default()
    }
}

pub fn port(name: &str, number: u32) -> proto::Port {
    let health = proto::HealthCheck { interval_ms: 50, ..proto::HealthCheck::default() };
    proto::Port { name: name.into(), port: number, target_port: 8080, health: Some(health), ..proto::Port::default() }
}

pub fn snapshot(endpoints: Vec<proto::Endpoint>) -> Op {
    Op::Snapshot(proto::Snapshot { endpoints, ..proto::Snapshot::default() })
}

/// Like [`snapshot`], on a stream that also carries an address table.
pub fn snapshot_with_addresses(endpoints: Vec<proto::Endpoint>) -> Op {
    Op::Snapshot(proto::Snapshot { endpoints, sends_addresses: true, ..proto::Snapshot::default() })
}

/// Returns a whole address table in one update.
pub fn address_table(upsert_pods: Vec<proto::Pod>) -> proto::AddressUpdate {
    proto::AddressUpdate { begins_table: true, ends_table: true, upsert_pods, ..proto::AddressUpdate::default() }
}

/// Returns a ready pod of `workload`, which is written `tenant/name`. Its UID is `workload@ip`.
pub fn listed_pod(workload: &str, ip: &str) -> proto::Pod {
    let (tenant, name) = workload.split_once('/').unwrap();
    proto::Pod {
        uid: format!("{workload}@{ip}"),
        tenant: tenant.into(),
        workload_id: name.into(),
        ips: vec![ip.into()],
        ready: Some(true),
        ..proto::Pod::default()
    }
}

pub fn remove(pod: &str, generation: u64) -> Op {
    Op::Remove(proto::EndpointKey { pod_uid: pod.into(), generation })
}

/// Encodes a snapshot update as a gRPC frame, with an unknown field appended to each endpoint and to the message.
pub fn with_unknown_fields(endpoints: &[proto::Endpoint], revision: u64) -> Vec<u8> {
    /// Field 900, varint.
    const UNKNOWN: [u8; 3] = [0xa0, 0x38, 1];
    let field = |number: u8, bytes: Vec<u8>| {
        let mut field = vec![(number << 3) | 2];
        prost::encoding::encode_varint(bytes.len() as u64, &mut field);
        field.extend(bytes);
        field
    };

    let endpoint = |endpoint: &proto::Endpoint| field(1, [endpoint.encode_to_vec(), UNKNOWN.to_vec()].concat());
    let snapshot = field(1, endpoints.iter().flat_map(endpoint).collect());
    let envelope = proto::EndpointUpdate { revision, epoch: 1, ..proto::EndpointUpdate::default() }.encode_to_vec();
    let message = [snapshot, envelope, UNKNOWN.to_vec()].concat();
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    [&[0][..], &length, &message].concat()
}

/// A fake node agent that responds to every call with the same bytes and then ends the stream.
pub struct ReplayAgent {
    calls: Arc<AtomicUsize>,
    server: tokio::task::JoinHandle<()>,
}

impl ReplayAgent {
    pub fn start_at(socket: PathBuf, body: Vec<u8>) -> Self {
        let _result = std::fs::remove_file(&socket);
        let listener = UnixListener::bind(&socket).unwrap();
        let calls = Arc::<AtomicUsize>::default();

        let body = Bytes::from(body);
        let counter = Arc::clone(&calls);
        let server = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let body = body.clone();
                let calls = Arc::clone(&counter);
                let service = hyper::service::service_fn(move |_: hyper::Request<hyper::body::Incoming>| {
                    calls.fetch_add(1, Ordering::Relaxed);
                    let response = hyper::Response::builder().header("content-type", "application/grpc");
                    let response = response.body(Full::new(body.clone())).unwrap();
                    async move { Ok::<_, Infallible>(response) }
                });

                // Connections are served sequentially, since the client closes each one when its stream ends.
                let _ = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service).await;
            }
        });
        Self { calls, server }
    }

    /// Returns the number of calls received.
    pub fn call_count(&self) -> usize {
        self.calls.load(Ordering::Relaxed)
    }
}

impl Drop for ReplayAgent {
    fn drop(&mut self) {
        self.server.abort();
    }
}
