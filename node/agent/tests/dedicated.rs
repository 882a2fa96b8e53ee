//! What the supervisor of one workload gets from the node agent, and that it gets nothing else.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nova_agent::dedicated::{self, Instance, Sources};
use nova_agent::sockets;
use nova_agent::table::Table;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::supervisor_ack::Kind;
use nova_proto::control::{Endpoint, Hello, Phase, State};
use nova_proto::delegated_identity::delegated_identity_client::DelegatedIdentityClient;
use nova_proto::delegated_identity::{
    FetchJwtsviDsRequest, Selector, SubscribeToJwtBundlesRequest, SubscribeToX509BundlesRequest,
    SubscribeToX509sviDsRequest,
};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::common::{Agent, DEADLINE, Supervisor, placement, until};
use crate::spire::Spire;

/// An agent that serves the supervisor of `service-a`, which has one pod; `service-b` has one of its own, and `c` shares.
struct Setup {
    folder: tempfile::TempDir,
    table: Arc<Table>,
    spire: Spire,
}

impl Setup {
    fn for_uid(uid: u32) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let table = Arc::new(Table::new(1));
        for (workload, isolation) in [("service-a", "dedicated"), ("service-b", "dedicated"), ("c", "shared")] {
            table.upsert(endpoint(workload, isolation));
        }
        let spire = Spire::start(&folder.path().join("spire.sock"));
        let socket = folder.path().join("a.sock");
        let listener = sockets::listen(&socket, 0o600, None).expect("listens");
        let instance = Instance { workload: "service-a".parse().expect("an id"), uid, gid: 0, socket };
        let sources = Sources {
            spire: Some(folder.path().join("spire.sock")),
            credentials: Some(folder.path().join("credentials")),
        };
        tokio::spawn(dedicated::serve(listener, instance, sources, Arc::clone(&table)));
        Self { folder, table, spire }
    }

    fn start() -> Self {
        Self::for_uid(me())
    }

    fn socket(&self) -> PathBuf {
        self.folder.path().join("a.sock")
    }

    async fn identities(&self) -> DelegatedIdentityClient<Channel> {
        DelegatedIdentityClient::connect(format!("unix://{}", self.socket().display())).await.expect("connected")
    }

    fn put(&self, path: &str, value: &str) {
        let file = self.folder.path().join("credentials").join(path);
        std::fs::create_dir_all(file.parent().expect("a folder")).expect("made");
        std::fs::write(file, value).expect("written");
    }

    /// Status and body of a request to the vault.
    async fn vault(&self, method: &str, path: &str) -> (String, Value) {
        ask_vault(&self.socket(), method, path).await
    }
}

async fn ask_vault(socket: &Path, method: &str, path: &str) -> (String, Value) {
    let mut stream = UnixStream::connect(socket).await.expect("connected");
    let request = format!("{method} {path} HTTP/1.1\r\nHost: vault\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut answer = String::new();
    timeout(DEADLINE, stream.read_to_string(&mut answer)).await.expect("in time").expect("an answer");
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head");
    let status = head.split(' ').nth(1).expect("a status").to_owned();
    (status, serde_json::from_str(body).expect("JSON"))
}

fn me() -> u32 {
    nix::unistd::geteuid().as_raw()
}

fn endpoint(workload: &str, isolation: &str) -> Endpoint {
    Endpoint {
        workload_id: workload.into(),
        spiffe_id: format!("spiffe://nova.test/t/t/w/{workload}"),
        pod_uid: format!("pod-{workload}"),
        generation: 1,
        isolation: isolation.into(),
        credentials: vec!["db".into(), "lost".into()],
        ..Endpoint::default()
    }
}

fn selector(kind: &str, value: &str) -> Selector {
    Selector { r#type: kind.into(), value: value.into() }
}

fn svids(selectors: Vec<Selector>) -> SubscribeToX509sviDsRequest {
    SubscribeToX509sviDsRequest { selectors, pid: 0 }
}

async fn next<T>(stream: &mut Streaming<T>) -> Result<Option<T>, Status> {
    timeout(DEADLINE, stream.message()).await.expect("in time")
}

fn own() -> Vec<Selector> {
    vec![selector("nova", "pod_uid:pod-service-a")]
}

#[tokio::test]
async fn svids_of_its_own_pods_are_passed_on_and_nothing_else_is_even_asked_for() {
    let setup = Setup::start();
    let mut client = setup.identities().await;
    let mut stream = client.subscribe_to_x509svi_ds(svids(own())).await.expect("its own").into_inner();
    let first = next(&mut stream).await.expect("no error").expect("a message");
    assert_eq!(first.x509_svids[0].x509_svid_key, b"key of nova:pod_uid:pod-service-a");
    let others = [
        svids(vec![selector("nova", "pod_uid:pod-service-b")]),
        svids(vec![selector("nova", "pod_uid:pod-c")]),
        svids(vec![selector("nova", "pod_uid:")]),
        svids(vec![selector("nova", "pod-service-a")]),
        svids(vec![selector("k8s", "pod_uid:pod-service-a")]),
        svids(vec![selector("unix", "uid:0")]),
        svids([own(), vec![selector("nova", "pod_uid:pod-service-b")]].concat()),
        svids(Vec::new()),
        SubscribeToX509sviDsRequest { selectors: Vec::new(), pid: 1 },
        SubscribeToX509sviDsRequest { selectors: own(), pid: 1 },
    ];
    for other in others {
        let refused = client.subscribe_to_x509svi_ds(other.clone()).await.expect_err("not its own");
        assert_eq!(refused.code(), Code::PermissionDenied, "{other:?}");
        let audience = vec!["vault".to_owned()];
        let token = FetchJwtsviDsRequest { audience, selectors: other.selectors, pid: other.pid };
        let refused = client.fetch_jwtsvi_ds(token).await.expect_err("not its own");
        assert_eq!(refused.code(), Code::PermissionDenied);
    }
    let token = FetchJwtsviDsRequest { audience: vec!["vault".to_owned()], selectors: own(), pid: 0 };
    let tokens = client.fetch_jwtsvi_ds(token).await.expect("its own").into_inner();
    assert_eq!(tokens.svids[0].token, "token of nova:pod_uid:pod-service-a");
    assert_eq!(setup.spire.asked(), ["nova:pod_uid:pod-service-a", "nova:pod_uid:pod-service-a"]);
}

#[tokio::test]
async fn a_stream_ends_as_spires_does_or_when_the_pod_is_not_this_workloads_any_more() {
    let setup = Setup::start();
    let mut client = setup.identities().await;
    let mut stream = client.subscribe_to_x509svi_ds(svids(own())).await.expect("its own").into_inner();
    next(&mut stream).await.expect("no error").expect("a message");
    setup.spire.fail(Status::unavailable("the agent restarts")).await;
    let end = next(&mut stream).await.expect_err("an error");
    assert_eq!((end.code(), end.message()), (Code::Unavailable, "the agent restarts"));

    let mut stream = client.subscribe_to_x509svi_ds(svids(own())).await.expect("its own").into_inner();
    next(&mut stream).await.expect("no error").expect("a message");
    setup.table.upsert(endpoint("service-a", "shared"));
    assert!(next(&mut stream).await.expect("no error").is_none(), "the end");
    let refused = client.subscribe_to_x509svi_ds(svids(own())).await.expect_err("not its own");
    assert_eq!(refused.code(), Code::PermissionDenied);
}

#[tokio::test]
async fn trust_bundles_are_passed_on() {
    let setup = Setup::start();
    let mut client = setup.identities().await;
    let mut bundles =
        client.subscribe_to_x509_bundles(SubscribeToX509BundlesRequest {}).await.expect("for everybody").into_inner();
    let first = next(&mut bundles).await.expect("no error").expect("a message");
    assert_eq!(first.ca_certificates["spiffe://nova.test"], b"roots");
    let mut bundles =
        client.subscribe_to_jwt_bundles(SubscribeToJwtBundlesRequest {}).await.expect("for everybody").into_inner();
    let first = next(&mut bundles).await.expect("no error").expect("a message");
    assert_eq!(first.bundles["spiffe://nova.test"], b"keys");
}

#[tokio::test]
async fn another_user_is_cut_off_whatever_it_asks_for() {
    let setup = Setup::for_uid(me() + 1);
    setup.put("t/service-a/db", "secret");
    let mut stream = UnixStream::connect(setup.socket()).await.expect("the socket is there");
    let request = "GET /v1/secret/data/nova/t/service-a/db HTTP/1.1\r\nHost: vault\r\n\r\n";
    // It may be gone before it has read anything.
    let _ = stream.write_all(request.as_bytes()).await;
    let mut answer = Vec::new();
    let _ = timeout(DEADLINE, stream.read_to_end(&mut answer)).await.expect("it hangs up");
    assert_eq!(answer, b"");
    let channel = DelegatedIdentityClient::connect(format!("unix://{}", setup.socket().display())).await;
    if let Ok(mut client) = channel {
        assert!(client.subscribe_to_x509svi_ds(svids(own())).await.is_err());
    }
    assert!(setup.spire.asked().is_empty());
}

#[tokio::test]
async fn credentials_are_those_that_its_pods_list() {
    let setup = Setup::start();
    for path in ["t/service-a/db", "t/service-a/other", "t/service-b/db", "u/service-a/db", "db"] {
        setup.put(path, &format!("secret of {path}\n"));
    }
    let (status, found) = setup.vault("GET", "/v1/secret/data/nova/t/service-a/db").await;
    assert_eq!((status.as_str(), &found["data"]["data"]["value"]), ("200", &Value::from("secret of t/service-a/db")));
    assert!(found["data"]["metadata"]["version"].as_u64().is_some_and(|version| version > 0), "{found}");
    for path in [
        "nova/t/service-a/other",
        "nova/t/service-b/db",
        "nova/u/service-a/db",
        "nova/t/service-a/../service-b/db",
        "nova/t/service-a/%64b",
        "nova/db",
        "nova/",
        "other/t/service-a/db",
    ] {
        let (status, answer) = setup.vault("GET", &format!("/v1/secret/data/{path}")).await;
        assert_eq!(status, "403", "{path}");
        assert!(!answer.to_string().contains("secret of"), "{answer}");
    }
    assert_eq!(setup.vault("DELETE", "/v1/secret/data/nova/t/service-a/db").await.0, "403");
    assert_eq!(setup.vault("GET", "/v1/secret/data/nova/t/service-a/lost").await.0, "404", "listed, and has no file");
}

/// Whether a process has the bytes anywhere in its memory.
fn has_in_memory(process: u32, bytes: &[u8]) -> bool {
    let memory = File::open(format!("/proc/{process}/mem")).expect("its parent may read it");
    let maps = std::fs::read_to_string(format!("/proc/{process}/maps")).expect("its parent may read them");
    let mut readable = maps.lines().filter_map(|line| {
        let (range, rights) = line.split_once(' ')?;
        let (from, to) = range.split_once('-').filter(|_| rights.starts_with("rw"))?;
        Some((u64::from_str_radix(from, 16).ok()?, u64::from_str_radix(to, 16).ok()?))
    });
    readable.any(|(from, to)| {
        let mut part = vec![0; usize::try_from(to - from).expect("it fits")];
        // Some pages are the kernel's, and cannot be read.
        memory.read_exact_at(&mut part, from).is_ok() && part.windows(bytes.len()).any(|window| window == bytes)
    })
}

#[tokio::test]
async fn a_credential_that_was_handed_over_is_not_left_in_the_agents_memory() {
    let folder = tempfile::tempdir().expect("a folder");
    let (socket, credentials) = (folder.path().join("own.sock"), folder.path().join("credentials"));
    std::fs::create_dir_all(credentials.join("t/own")).expect("made");
    // The first bytes of a file are read by way of the stack.
    let secret = "kept-out-of-memory-7d1c".repeat(10);
    std::fs::write(credentials.join("t/own/db"), format!("{}{secret}", "-".repeat(100))).expect("written");
    let instance = format!("own={}:{}:{}", me(), nix::unistd::getegid(), socket.display());
    let placed = placement("own", "10.64.3.21", "    isolation: dedicated\n    credentials: [db]\n");
    let credentials = credentials.display().to_string();
    let more = ["--dedicated", instance.as_str(), "--credentials-dir", credentials.as_str()];
    let agent = Agent::start_with(folder, &[], &placed, &more);
    let hello = Kind::Hello(Hello { dedicated_workload: "own".into(), ..Hello::default() });
    let mut own = Supervisor::connect_with(&socket, hello).await.expect("its socket");
    own.first_endpoint().await;
    let (status, found) = ask_vault(&socket, "GET", "/v1/secret/data/nova/t/own/db").await;
    assert!(status == "200" && found.to_string().contains(&secret), "{status}");
    // Its own socket is what the search must find.
    let process = agent.child.id();
    assert!(has_in_memory(process, socket.display().to_string().as_bytes()));
    until("the credential is gone", || (!has_in_memory(process, secret.as_bytes())).then_some(()));
}

#[tokio::test]
async fn its_socket_shows_its_endpoints_alone_and_a_shared_supervisor_cannot_claim_to_be_it() {
    let folder = tempfile::tempdir().expect("a folder");
    let socket = folder.path().join("own.sock");
    let instance = format!("own={}:{}:{}", me(), nix::unistd::getegid(), socket.display());
    let placements =
        placement("own", "10.64.3.21", "    isolation: dedicated\n") + &placement("other", "10.64.3.22", "");
    let agent = Agent::start_with(folder, &[], &placements, &["--dedicated", &instance]);
    let hello = |workload: &str| Kind::Hello(Hello { dedicated_workload: workload.into(), ..Hello::default() });
    let mut own = Supervisor::connect_with(&socket, hello("own")).await.expect("its socket");
    assert_eq!(own.first_endpoint().await.pod_uid, "own");
    let file = std::fs::metadata(&socket).expect("there");
    assert_eq!((file.uid(), file.mode() & 0o777), (me(), 0o600));
    for (socket, claim) in [(&socket, "other"), (&socket, ""), (&agent.path("control.sock"), "own")] {
        let mut session = Supervisor::connect_with(socket, hello(claim)).await.expect("a head");
        assert_eq!(session.try_next().await.expect_err("refused").code(), Code::PermissionDenied, "{claim:?}");
    }
    let mut shared = Supervisor::connect(&agent.path("control.sock"), 0).await;
    loop {
        let pods = match shared.next().await.op {
            Some(Op::Snapshot(snapshot)) => snapshot.endpoints,
            Some(Op::Upsert(endpoint)) => vec![endpoint],
            other => panic!("endpoints, not {other:?}"),
        };
        assert!(pods.iter().all(|pod| pod.pod_uid == "other"), "{pods:?}");
        if !pods.is_empty() {
            break;
        }
    }
}

#[tokio::test]
async fn a_pod_that_gets_a_supervisor_of_its_own_boots_anew_and_nothing_of_the_shared_one_is_left() {
    let folder = tempfile::tempdir().expect("a folder");
    let socket = folder.path().join("own.sock");
    let instance = format!("own={}:{}:{}", me(), nix::unistd::getegid(), socket.display());
    let placed = placement("own", "10.64.3.21", "");
    let agent = Agent::start_with(folder, &[], &placed, &["--dedicated", &instance]);
    let mut shared = Supervisor::connect(&agent.path("control.sock"), 0).await;
    let before = shared.first_endpoint().await;
    let left = agent.path("guests/own/left");
    std::fs::write(&left, "").expect("a supervisor may write there");
    agent.write(&format!("{placed}    isolation: dedicated\n"));
    let draining = shared.upsert().await;
    assert_eq!((draining.state(), draining.generation), (State::Draining, before.generation));
    shared.ack(&draining, Phase::Drained).await;
    assert!(matches!(shared.next().await.op, Some(Op::Remove(key)) if key.pod_uid == "own"));
    let hello = Kind::Hello(Hello { dedicated_workload: "own".into(), ..Hello::default() });
    let mut own = Supervisor::connect_with(&socket, hello).await.expect("its socket");
    let after = own.first_endpoint().await;
    assert!(after.generation > before.generation);
    assert_ne!(after.boot_token, before.boot_token, "the shared supervisor knows that one");
    assert!(!left.exists());
}
