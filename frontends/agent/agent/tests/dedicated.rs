//! Tests that the node agent gives a dedicated supervisor only its own workload's endpoints and SVIDs.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::Arc;

use nova_agent::control::dedicated::{self, DedicatedInstance};
use nova_agent::control::table::EndpointTable;
use nova_agent::host::sockets;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::supervisor_ack::Kind;
use nova_proto::control::{Endpoint, Hello};
use nova_proto::delegated_identity::delegated_identity_client::DelegatedIdentityClient;
use nova_proto::delegated_identity::{
    FetchJwtsviDsRequest, Selector, SubscribeToJwtBundlesRequest, SubscribeToX509BundlesRequest,
    SubscribeToX509sviDsRequest, X509SvidWithKey,
};
use nova_testkit::TIMEOUT;
use nova_testkit::pki::fake_spire::{FakeSpireAgent, SvidResponse};
use nova_testkit::programs::write_script;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::common::{Agent, MockSupervisor, placement};

/// The selector of the pod of `service-a`.
const OWN_SELECTOR: &str = "nova:pod_uid:pod-service-a";

/// A delegation server for the dedicated supervisor of `service-a`.
///
/// The endpoint table holds one pod each of `service-a` (dedicated), `service-b` (dedicated) and `c` (shared).
struct Fixture {
    dir: tempfile::TempDir,
    table: Arc<EndpointTable>,
    spire: FakeSpireAgent,
}

impl Fixture {
    fn for_uid(uid: u32) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let table = Arc::new(EndpointTable::new(1));
        for (workload, isolation) in [("service-a", "dedicated"), ("service-b", "dedicated"), ("c", "shared")] {
            table.upsert(endpoint(workload, isolation));
        }

        let spire = FakeSpireAgent::start(&dir.path().join("spire.sock"), "nova.test");
        spire.set_response(OWN_SELECTOR, own_svid());
        let socket = dir.path().join("a.sock");
        let listener = sockets::listen(&socket, 0o600, None).unwrap();
        let instance = DedicatedInstance { workload: "t/service-a".parse().unwrap(), uid, gid: 0, socket };
        tokio::spawn(dedicated::serve(listener, instance, Some(spire.socket.clone()), Arc::clone(&table)));
        Self { dir, table, spire }
    }

    fn start() -> Self {
        Self::for_uid(current_uid())
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("a.sock")
    }

    async fn identity_client(&self) -> DelegatedIdentityClient<Channel> {
        DelegatedIdentityClient::connect(format!("unix://{}", self.socket().display())).await.unwrap()
    }
}

fn current_uid() -> u32 {
    nix::unistd::geteuid().as_raw()
}

fn endpoint(workload: &str, isolation: &str) -> Endpoint {
    Endpoint {
        workload_id: workload.into(),
        spiffe_id: format!("spiffe://nova.test/t/t/w/{workload}"),
        pod_uid: format!("pod-{workload}"),
        generation: 1,
        isolation: isolation.into(),
        ..Endpoint::default()
    }
}

fn selector(kind: &str, value: &str) -> Selector {
    Selector { r#type: kind.into(), value: value.into() }
}

fn svid_request(selectors: Vec<Selector>) -> SubscribeToX509sviDsRequest {
    SubscribeToX509sviDsRequest { selectors, pid: 0 }
}

async fn next_message<T>(stream: &mut Streaming<T>) -> Result<Option<T>, Status> {
    timeout(TIMEOUT, stream.message()).await.unwrap()
}

fn own_svid() -> SvidResponse {
    SvidResponse::Svids(vec![X509SvidWithKey { x509_svid: None, x509_svid_key: b"own key".to_vec() }], Vec::new())
}

fn hello(workload: &str) -> Kind {
    Kind::Hello(Hello { dedicated_workload: workload.into(), ..Hello::default() })
}

/// Starts an agent whose dedicated supervisors do nothing. Also returns the socket for that of the workload `own`.
fn start_agent(placements: &str, extra: &[&str]) -> (Agent, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("supervisor");
    write_script(&program, "#!/bin/sh\nexec sleep 600\n");

    let instances = dir.path().join("instances");
    let mut args = vec!["--dedicated-config", "/dev/null", "--dedicated-dir", instances.to_str().unwrap()];
    args.extend(["--supervisor-program", program.to_str().unwrap()]);
    args.extend(extra);
    (Agent::start_with(dir, &[], placements, &args), instances.join("own.t/agent.sock"))
}

fn own_selectors() -> Vec<Selector> {
    vec![selector("nova", "pod_uid:pod-service-a")]
}

#[tokio::test]
async fn forwards_only_own_svid_requests() {
    let fixture = Fixture::start();
    fixture.spire.set_jwt_svid("spiffe://nova.test/t/t/w/service-a", "own token");
    let mut client = fixture.identity_client().await;
    let mut stream = client.subscribe_to_x509svi_ds(svid_request(own_selectors())).await.unwrap().into_inner();
    let first = next_message(&mut stream).await.unwrap().unwrap();
    assert_eq!(first.x509_svids[0].x509_svid_key, b"own key");

    let forbidden = [
        svid_request(vec![selector("nova", "pod_uid:pod-service-b")]),
        svid_request(vec![selector("nova", "pod_uid:pod-c")]),
        svid_request(vec![selector("nova", "pod_uid:")]),
        svid_request(vec![selector("nova", "pod-service-a")]),
        svid_request(vec![selector("k8s", "pod_uid:pod-service-a")]),
        svid_request(vec![selector("k8s", "pod-uid:pod-service-b")]),
        svid_request(vec![selector("k8s", "ns:t")]),
        svid_request(vec![selector("unix", "uid:0")]),
        svid_request([own_selectors(), vec![selector("nova", "pod_uid:pod-service-b")]].concat()),
        svid_request(Vec::new()),
        SubscribeToX509sviDsRequest { selectors: Vec::new(), pid: 1 },
        SubscribeToX509sviDsRequest { selectors: own_selectors(), pid: 1 },
    ];

    for request in forbidden {
        let error = client.subscribe_to_x509svi_ds(request.clone()).await.unwrap_err();
        assert_eq!(error.code(), Code::PermissionDenied, "{request:?}");
        let audience = vec!["vault".to_owned()];
        let jwt_request = FetchJwtsviDsRequest { audience, selectors: request.selectors, pid: request.pid };
        let error = client.fetch_jwtsvi_ds(jwt_request).await.unwrap_err();
        assert_eq!(error.code(), Code::PermissionDenied);
    }

    for selectors in [own_selectors(), vec![selector("k8s", "pod-uid:pod-service-a")]] {
        let jwt_request = FetchJwtsviDsRequest { audience: vec!["vault".to_owned()], selectors, pid: 0 };
        let tokens = client.fetch_jwtsvi_ds(jwt_request).await.unwrap().into_inner();
        assert_eq!(tokens.svids[0].token, "own token");
    }

    assert_eq!(fixture.spire.requests(), [OWN_SELECTOR, OWN_SELECTOR, "k8s:pod-uid:pod-service-a"]);
}

#[tokio::test]
async fn denies_same_name_in_other_tenant() {
    let fixture = Fixture::start();
    let spiffe_id = "spiffe://nova.test/t/u/w/service-a".into();
    let pod_uid = "namesake".into();
    fixture.table.upsert(Endpoint { spiffe_id, pod_uid, ..endpoint("service-a", "dedicated") });

    let request = svid_request(vec![selector("nova", "pod_uid:namesake")]);
    let error = fixture.identity_client().await.subscribe_to_x509svi_ds(request).await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied);

    // The socket decides, even if the hello has only the name.
    let mut supervisor = MockSupervisor::connect_with(&fixture.socket(), hello("service-a")).await.unwrap();
    let Some(Op::Snapshot(snapshot)) = supervisor.next().await.op else { panic!("expected a snapshot") };
    assert_eq!(Vec::from_iter(snapshot.endpoints.iter().map(|pod| &pod.pod_uid)), ["pod-service-a"]);

    let mut other = MockSupervisor::connect_with(&fixture.socket(), hello("u/service-a")).await.unwrap();
    assert_eq!(other.try_next().await.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test]
async fn ends_stream_on_spire_error_or_pod_change() {
    let fixture = Fixture::start();
    let mut client = fixture.identity_client().await;
    let mut stream = client.subscribe_to_x509svi_ds(svid_request(own_selectors())).await.unwrap().into_inner();
    next_message(&mut stream).await.unwrap().unwrap();
    fixture.spire.set_response(OWN_SELECTOR, SvidResponse::Error(Code::Unavailable));
    let error = next_message(&mut stream).await.unwrap_err();
    assert_eq!((error.code(), error.message()), (Code::Unavailable, "injected error"));
    fixture.spire.set_response(OWN_SELECTOR, own_svid());

    let mut stream = client.subscribe_to_x509svi_ds(svid_request(own_selectors())).await.unwrap().into_inner();
    next_message(&mut stream).await.unwrap().unwrap();
    fixture.table.upsert(endpoint("service-a", "shared"));
    assert!(next_message(&mut stream).await.unwrap().is_none(), "stream should end");
    let error = client.subscribe_to_x509svi_ds(svid_request(own_selectors())).await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied);
}

#[tokio::test]
async fn forwards_trust_bundles() {
    let fixture = Fixture::start();
    fixture.spire.set_bundles(&[("nova.test", b"roots".to_vec())]);
    fixture.spire.set_jwt_bundle("nova.test", b"keys");
    let mut client = fixture.identity_client().await;
    let mut bundles = client.subscribe_to_x509_bundles(SubscribeToX509BundlesRequest {}).await.unwrap().into_inner();
    let first = next_message(&mut bundles).await.unwrap().unwrap();
    assert_eq!(first.ca_certificates["spiffe://nova.test"], b"roots");

    let mut bundles = client.subscribe_to_jwt_bundles(SubscribeToJwtBundlesRequest {}).await.unwrap().into_inner();
    let first = next_message(&mut bundles).await.unwrap().unwrap();
    assert_eq!(first.bundles["spiffe://nova.test"], b"keys");
}

#[tokio::test]
async fn disconnects_other_users() {
    let fixture = Fixture::for_uid(current_uid() + 1);
    let connection = DelegatedIdentityClient::connect(format!("unix://{}", fixture.socket().display())).await;
    if let Ok(mut client) = connection {
        assert!(client.subscribe_to_x509svi_ds(svid_request(own_selectors())).await.is_err());
    }

    assert!(fixture.spire.requests().is_empty());
}

/// Returns whether the writable memory of process `pid` contains `needle`.
fn memory_contains(pid: u32, needle: &[u8]) -> bool {
    let memory = File::open(format!("/proc/{pid}/mem")).unwrap();
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    let mut regions = maps.lines().filter_map(|line| {
        let (range, perms) = line.split_once(' ')?;
        let (start, end) = range.split_once('-').filter(|_| perms.starts_with("rw"))?;
        Some((u64::from_str_radix(start, 16).ok()?, u64::from_str_radix(end, 16).ok()?))
    });

    regions.any(|(start, end)| {
        let mut region = vec![0; usize::try_from(end - start).unwrap()];
        // Some mappings belong to the kernel and cannot be read.
        memory.read_exact_at(&mut region, start).is_ok() && region.windows(needle.len()).any(|window| window == needle)
    })
}

#[tokio::test]
async fn wipes_forwarded_key_from_memory() {
    let dir = tempfile::tempdir().unwrap();
    let spire = FakeSpireAgent::start(&dir.path().join("spire.sock"), "nova.test");
    let key = b"kept-out-of-memory-7d1c".repeat(10);
    let svid = X509SvidWithKey { x509_svid: None, x509_svid_key: key.clone() };
    spire.set_response("nova:pod_uid:own", SvidResponse::Svids(vec![svid], Vec::new()));

    let placements = placement("own", "10.64.3.21", "    isolation: dedicated\n");
    let (agent, socket) = start_agent(&placements, &["--spire-socket", spire.socket.to_str().unwrap()]);
    MockSupervisor::connect_with(&socket, hello("own")).await.unwrap().first_endpoint().await;

    let mut client = DelegatedIdentityClient::connect(format!("unix://{}", socket.display())).await.unwrap();
    let request = svid_request(vec![selector("nova", "pod_uid:own")]);
    let mut stream = client.subscribe_to_x509svi_ds(request).await.unwrap().into_inner();
    assert_eq!(next_message(&mut stream).await.unwrap().unwrap().x509_svids[0].x509_svid_key, key);

    // Positive control: the scan must find the socket path.
    let pid = agent.child.id();
    assert!(memory_contains(pid, spire.socket.to_str().unwrap().as_bytes()));

    drop(stream);
    drop(client);
    agent.write_placements("  []\n");
    agent.eventually("the key to be wiped", |_| !memory_contains(pid, &key)).await;
}

#[tokio::test]
async fn scopes_endpoints_to_dedicated_socket() {
    let placements =
        placement("own", "10.64.3.21", "    isolation: dedicated\n") + &placement("other", "10.64.3.22", "");
    let (agent, socket) = start_agent(&placements, &[]);
    let mut dedicated = MockSupervisor::connect_with(&socket, hello("own")).await.unwrap();
    assert_eq!(dedicated.first_endpoint().await.pod_uid, "own");

    let metadata = std::fs::metadata(&socket).unwrap();
    assert_eq!((metadata.uid(), metadata.mode() & 0o777), (current_uid(), 0o600));

    for (socket, claim) in [(&socket, "other"), (&socket, ""), (&agent.path("control.sock"), "own")] {
        let mut session = MockSupervisor::connect_with(socket, hello(claim)).await.unwrap();
        assert_eq!(session.try_next().await.unwrap_err().code(), Code::PermissionDenied, "{claim:?}");
    }

    let mut shared = agent.supervisor().await;
    loop {
        let pods = match shared.next().await.op {
            Some(Op::Snapshot(snapshot)) => snapshot.endpoints,
            Some(Op::Upsert(endpoint)) => vec![endpoint],
            other => panic!("expected a snapshot or upsert, got {other:?}"),
        };
        assert!(pods.iter().all(|pod| pod.pod_uid == "other"), "{pods:?}");

        if !pods.is_empty() {
            break;
        }
    }
}

#[tokio::test]
async fn recreates_pod_when_it_becomes_dedicated() {
    let placements = placement("own", "10.64.3.21", "");
    let (agent, socket) = start_agent(&placements, &[]);
    let mut shared = agent.supervisor().await;
    let before = shared.first_endpoint().await;
    let stale_file = agent.path("guests/own/left");
    std::fs::write(&stale_file, "").unwrap();
    agent.write_placements(&format!("{placements}    isolation: dedicated\n"));
    assert_eq!(shared.complete_drain().await.generation, before.generation);
    assert!(matches!(shared.next().await.op, Some(Op::Remove(key)) if key.pod_uid == "own"));

    let mut dedicated = MockSupervisor::connect_with(&socket, hello("own")).await.unwrap();
    let after = dedicated.first_endpoint().await;
    assert!(after.generation > before.generation);
    assert_ne!(after.boot_token, before.boot_token, "boot token known to the shared supervisor was reused");
    assert!(!stale_file.exists());
}
