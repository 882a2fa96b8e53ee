//! Tests for `nova-agent spire-proxy`. The `dedicated` module covers the filter that it shares with the agent.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nova_agent::control::dedicated::serve_identity;
use nova_agent::host::sockets;
use nova_proto::delegated_identity::delegated_identity_client::DelegatedIdentityClient;
use nova_proto::delegated_identity::{Selector, SubscribeToX509sviDsRequest, SubscribeToX509sviDsResponse};
use nova_testkit::pki::fake_spire::{FakeSpireAgent, SvidResponse};
use nova_testkit::programs::KillOnDrop;
use nova_testkit::spire::Spire;
use nova_testkit::{TIMEOUT, wait_until};
use rustix::process::{Uid, geteuid};
use rustix::thread::set_thread_res_uid;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Streaming};

const SUPERVISOR_UID: u32 = 61_234;

type Client = DelegatedIdentityClient<Channel>;
type Svids = Streaming<SubscribeToX509sviDsResponse>;

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn temp_dir() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    set_mode(dir.path(), 0o755);
    dir
}

fn write_pods(path: &Path, text: &str) {
    let staged = path.with_extension("new");
    fs::write(&staged, text).unwrap();
    set_mode(&staged, 0o644);
    fs::rename(staged, path).unwrap();
}

fn replace_with_symlink(path: &Path) {
    let moved = path.with_extension("moved");
    fs::rename(path, &moved).unwrap();
    symlink(moved, path).unwrap();
}

fn proxy_command(dir: &Path, spire_socket: &Path, uid: u32) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_nova-agent"));
    command.args(["spire-proxy", "--socket", "proxy.sock", "--pods", "pods", "--uid", &uid.to_string()]);
    command.arg("--spire-socket").arg(spire_socket).current_dir(dir);
    command
}

async fn connect(socket: &Path) -> Result<Client, tonic::transport::Error> {
    Client::connect(format!("unix://{}", socket.display())).await
}

async fn subscribe(client: &mut Client, pod: &str) -> Result<Svids, Code> {
    let selectors = vec![Selector { r#type: "nova".into(), value: format!("pod_uid:{pod}") }];
    let response = client.subscribe_to_x509svi_ds(SubscribeToX509sviDsRequest { selectors, pid: 0 }).await;
    response.map(tonic::Response::into_inner).map_err(|status| status.code())
}

/// Subscribes until the SPIRE agent has synchronized its entries and sends a key.
async fn wait_for_key(client: &mut Client, pod: &str) -> Svids {
    let retry = async {
        loop {
            if let Ok(mut stream) = subscribe(client, pod).await
                && let Ok(Some(response)) = stream.message().await
                && response.x509_svids.iter().any(|svid| !svid.x509_svid_key.is_empty())
            {
                return stream;
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(3 * TIMEOUT, retry).await.unwrap()
}

async fn wait_for_end(mut stream: Svids) {
    while timeout(TIMEOUT, stream.message()).await.unwrap().unwrap().is_some() {}
}

#[tokio::test]
async fn unusable_pods_file_allows_nothing() {
    let faults: [fn(&Path); 9] = [
        |pods| write_pods(pods, "b\n"),
        |pods| write_pods(pods, "a"),
        |pods| write_pods(pods, "a\n*\n"),
        |pods| fs::remove_file(pods).unwrap(),
        |pods| set_mode(pods, 0o664),
        |pods| set_mode(pods, 0o646),
        |pods| set_mode(pods.parent().unwrap(), 0o775),
        |pods| replace_with_symlink(pods.parent().unwrap()),
        replace_with_symlink,
    ];

    for (index, fault) in faults.into_iter().enumerate() {
        let dir = temp_dir();
        let spire = FakeSpireAgent::start(&dir.path().join("spire.sock"), "nova.test");
        spire.set_response("nova:pod_uid:a", SvidResponse::Svids(Vec::new(), Vec::new()));
        fs::create_dir(dir.path().join("list")).unwrap();
        set_mode(&dir.path().join("list"), 0o755);

        let pods = dir.path().join("list/pods");
        let socket = dir.path().join("proxy.sock");
        let listener = sockets::listen(&socket, 0o600, None).unwrap();
        tokio::spawn(serve_identity(listener, geteuid().as_raw(), spire.socket.clone(), pods.clone()));
        let mut client = connect(&socket).await.unwrap();
        assert_eq!(subscribe(&mut client, "a").await.unwrap_err(), Code::PermissionDenied);

        write_pods(&pods, "a\nb\n");
        let stream = subscribe(&mut client, "a").await.unwrap();

        fault(&pods);
        wait_for_end(stream).await;
        assert_eq!(subscribe(&mut client, "a").await.unwrap_err(), Code::PermissionDenied, "fault {index}");
    }
}

#[test]
fn proxy_refuses_privileged_supervisor() {
    // A proxy that accepts the user fails on this file, instead of running forever.
    let dir = temp_dir();
    fs::write(dir.path().join("proxy.sock"), "").unwrap();

    for uid in [0, geteuid().as_raw()] {
        let output = proxy_command(dir.path(), Path::new("spire.sock"), uid).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains("a user of its own"), "{output:?}");
    }
}

#[tokio::test]
#[ignore = "needs root and SPIRE"]
async fn proxies_real_spire_for_listed_pods() {
    let spire = Spire::start("nova.test");
    spire.register_workload("orders", "a", 3600);
    spire.register_workload("billing", "b", 3600);

    let dir = temp_dir();
    let pods = dir.path().join("pods");
    let socket = dir.path().join("proxy.sock");
    write_pods(&pods, "a\n");
    let _proxy = KillOnDrop(proxy_command(dir.path(), &spire.admin_socket(), SUPERVISOR_UID).spawn().unwrap());
    wait_until("the proxy listens", || fs::metadata(&socket).is_ok_and(|meta| meta.uid() == SUPERVISOR_UID));

    // The test's runtime has only this thread.
    set_thread_res_uid(Uid::ROOT, Uid::from_raw(SUPERVISOR_UID), Uid::ROOT).unwrap();
    let connected = connect(&socket).await;
    set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT).unwrap();
    let mut client = connected.unwrap();

    let first = wait_for_key(&mut client, "a").await;
    assert_eq!(subscribe(&mut client, "b").await.unwrap_err(), Code::PermissionDenied);
    if let Ok(mut other_user) = connect(&socket).await {
        assert!(subscribe(&mut other_user, "a").await.is_err());
    }

    write_pods(&pods, "b\n");
    wait_for_end(first).await;
    let second = wait_for_key(&mut client, "b").await;

    chown(&pods, Some(SUPERVISOR_UID), None).unwrap();
    wait_for_end(second).await;
    assert_eq!(subscribe(&mut client, "b").await.unwrap_err(), Code::PermissionDenied);
    assert_eq!(subscribe(&mut client, &"b".repeat(20_000)).await.unwrap_err(), Code::OutOfRange);
}
