//! How a kubelet gets to know the driver, and how it loses it.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use nova_testkit::{PATIENCE, until};
use nova_uds_csi::wire::csi::identity_client::IdentityClient;
use nova_uds_csi::wire::csi::node_client::NodeClient;
use nova_uds_csi::wire::csi::node_service_capability::{Rpc, Type, rpc};
use nova_uds_csi::wire::csi::{
    GetPluginCapabilitiesRequest, GetPluginInfoRequest, NodeGetCapabilitiesRequest, NodeGetInfoRequest,
    NodeGetInfoResponse, ProbeRequest,
};
use nova_uds_csi::wire::registration::registration_client::RegistrationClient;
use nova_uds_csi::wire::registration::{InfoRequest, RegistrationStatus};
use tokio::time::sleep;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request};

use super::fixture::{DRIVER, Node, connect};

#[tokio::test]
async fn a_kubelet_finds_the_driver_and_finds_it_again_when_it_restarts() {
    let node = Node::start();
    let ask = |option: &str| node.command().arg(option).output().expect("it runs");
    let metrics = || String::from_utf8(ask("--metrics").stdout).expect("text");
    assert!(metrics().contains("\nnova_csi_registered 0\n"), "{}", metrics());
    for _ in 0..2 {
        let mut registration = RegistrationClient::new(connect(&node.registration()).await);
        let info = registration.get_info(InfoRequest {}).await.expect("an answer").into_inner();
        assert_eq!((info.r#type.as_str(), info.name.as_str()), ("CSIPlugin", DRIVER));
        assert_eq!((Path::new(&info.endpoint), info.supported_versions), (&*node.calls(), vec!["1.0.0".to_owned()]));
        let mut driver = NodeClient::new(connect(Path::new(&info.endpoint)).await);
        let told = driver.node_get_info(NodeGetInfoRequest {}).await.expect("an answer").into_inner();
        assert_eq!(told.node_id, "node-1");
        let taken = RegistrationStatus { plugin_registered: true, error: String::new() };
        registration.notify_registration_status(taken).await.expect("an answer");
    }
    assert!(metrics().contains("\nnova_csi_registered 1\n"), "{}", metrics());
    assert!(metrics().contains("nova_csi_calls_total{call=\"publish\",code=\"Ok\"} 0\n"), "{}", metrics());
    assert!(ask("--probe").status.success());
    node.signal(Signal::SIGSTOP);
    let mut probe = node.command().arg("--probe").spawn().expect("it runs");
    sleep(Duration::from_secs(1)).await;
    let ended = probe.try_wait().expect("a child");
    let _ = probe.kill();
    let _ = probe.wait();
    node.signal(Signal::SIGCONT);
    assert!(!ended.is_some_and(|ended| ended.success()), "a driver that hangs does not answer");
}

#[tokio::test]
async fn the_driver_says_what_it_is_and_can_do_nothing_else() {
    let node = Node::start();
    let channel = connect(&node.calls()).await;
    let mut identity = IdentityClient::new(channel.clone());
    let info = identity.get_plugin_info(GetPluginInfoRequest {}).await.expect("an answer").into_inner();
    assert_eq!((info.name.as_str(), info.vendor_version.as_str()), (DRIVER, env!("CARGO_PKG_VERSION")));
    identity.get_plugin_capabilities(GetPluginCapabilitiesRequest {}).await.expect("an answer");
    identity.probe(ProbeRequest {}).await.expect("an answer");
    let mut driver = NodeClient::new(channel.clone());
    let can = driver.node_get_capabilities(NodeGetCapabilitiesRequest {}).await.expect("an answer").into_inner();
    let can: Vec<_> = can.capabilities.into_iter().map(|capability| capability.r#type).collect();
    assert_eq!(can, [Some(Type::Rpc(Rpc { r#type: rpc::Type::VolumeMountGroup.into() }))]);
    let mut grpc = tonic::client::Grpc::new(channel);
    for call in [
        "/csi.v1.Node/NodeStageVolume",
        "/csi.v1.Node/NodeUnstageVolume",
        "/csi.v1.Node/NodeGetVolumeStats",
        "/csi.v1.Node/NodeExpandVolume",
        "/csi.v1.Controller/CreateVolume",
    ] {
        grpc.ready().await.expect("connected");
        let codec = tonic_prost::ProstCodec::<NodeGetInfoRequest, NodeGetInfoResponse>::default();
        let answer = grpc.unary(Request::new(NodeGetInfoRequest {}), PathAndQuery::from_static(call), codec).await;
        assert_eq!(answer.expect_err(call).code(), Code::Unimplemented, "{call}");
    }
}

#[test]
fn sockets_of_many_pods_are_no_more_than_the_driver_may_open() {
    let mut node = Node::empty();
    node.run_with_few_files();
    let (now, most) = node.most_files();
    assert_eq!(now, most);
}

#[tokio::test]
async fn the_driver_answers_before_it_can_be_found_and_until_it_cannot_be_found() {
    let mut node = Node::empty();
    let (calls, registration) = (node.calls(), node.registration());
    node.spawn();
    until("the driver can be found", || {
        let is_found = registration.exists();
        let answers = UnixStream::connect(&calls).is_ok();
        assert!(answers || !is_found, "found before it answers");
        is_found
    });
    node.terminate();
    until("the driver has gone", || {
        let is_there = calls.exists();
        assert!(is_there || !registration.exists(), "still found, and it does not answer");
        !is_there
    });
    assert!(node.ended().await.success(), "{}", node.said());
    assert!(!node.command().arg("--probe").status().expect("it runs").success());
}

#[tokio::test]
async fn a_driver_that_the_kubelet_refuses_says_why_serves_on_and_can_be_found_again() {
    let node = Node::start();
    let ready = || {
        let output = node.command().arg("--ready").output().expect("it runs");
        (output.status.success(), String::from_utf8(output.stdout).expect("text"))
    };
    let socket = || {
        let found = fs::symlink_metadata(node.registration()).ok()?;
        UnixStream::connect(node.registration()).ok().map(|_| (found.ino(), found.ctime(), found.ctime_nsec()))
    };
    let mut driver = node.driver().await;
    let mut registration = RegistrationClient::new(connect(&node.registration()).await);
    registration.get_info(InfoRequest {}).await.expect("an answer");
    let first = socket();
    let refused = RegistrationStatus { plugin_registered: false, error: "no API server".to_owned() };
    registration.notify_registration_status(refused).await.expect("an answer");
    assert_eq!(ready(), (false, "the kubelet refuses the driver: no API server\n".to_owned()));
    assert!(node.said().contains("no API server"), "{}", node.said());
    // A kubelet asks nothing more on a socket where it was answered.
    until("there is another socket", || socket().is_some_and(|now| Some(now) != first));
    driver.node_get_info(NodeGetInfoRequest {}).await.expect("the same driver");
    let mut registration = RegistrationClient::new(connect(&node.registration()).await);
    let taken = RegistrationStatus { plugin_registered: true, error: String::new() };
    registration.notify_registration_status(taken).await.expect("an answer");
    assert_eq!(ready(), (true, String::new()));
}

#[tokio::test]
async fn a_second_driver_ends_and_takes_nothing_from_the_first() {
    let node = Node::start();
    let second = node.command().output().expect("it runs");
    let said = String::from_utf8_lossy(&second.stderr);
    assert!(!second.status.success() && said.contains("another daemon already answers"), "{said}");
    node.driver().await.node_get_info(NodeGetInfoRequest {}).await.expect("the first one answers");
    connect(&node.registration()).await;
}

#[tokio::test]
async fn sockets_that_were_left_are_replaced_and_nothing_else_is() {
    let mut node = Node::empty();
    for path in [node.calls(), node.registration()] {
        fs::create_dir_all(path.parent().expect("a folder")).expect("made");
        drop(UnixListener::bind(&path).expect("bound"));
        // A program that another test has just started may still hold it.
        until("nobody answers there", || UnixStream::connect(&path).is_err());
        assert!(path.exists());
    }
    node.run();
    node.terminate();
    assert!(node.ended().await.success(), "{}", node.said());
    fs::write(node.registration(), "mine").expect("written");
    let refused = node.command().output().expect("it runs");
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && said.contains("something else than a socket is there"), "{said}");
    assert_eq!(fs::read_to_string(node.registration()).expect("still there"), "mine");
    assert!(!node.calls().exists());
}

/// A kubelet that looks for drivers names the path of the socket there, which is no host.
#[test]
fn kubelets_may_name_a_host_a_path_or_none() {
    let node = Node::start();
    let socket = node.calls().display().to_string();
    assert_eq!(first_answer(&node, Some("localhost")), HEADERS);
    assert_eq!(first_answer(&node, None), HEADERS);
    assert_eq!(first_answer(&node, Some(&socket)), HEADERS);
}

const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;

/// The kind of the frame that answers a call with this `:authority`. No client would write all of them.
fn first_answer(node: &Node, authority: Option<&str>) -> u8 {
    let mut fields = vec![
        (":method", "POST"),
        (":scheme", "http"),
        (":path", "/csi.v1.Identity/Probe"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    fields.extend(authority.map(|authority| (":authority", authority)));
    // Those with a colon come first.
    fields.sort_by_key(|(name, _)| !name.starts_with(':'));
    let mut head = Vec::new();
    for (name, value) in fields {
        // Literally, and not to be remembered.
        head.push(0);
        for text in [name, value] {
            head.push(u8::try_from(text.len()).ok().filter(|length| *length < 127).expect("a short text"));
            head.extend_from_slice(text.as_bytes());
        }
    }
    let frame = |kind: u8, flags: u8, stream: u8, body: &[u8]| {
        let length = u8::try_from(body.len()).expect("a short frame");
        [&[0, 0, length, kind, flags, 0, 0, 0, stream][..], body].concat()
    };
    let mut connection = UnixStream::connect(node.calls()).expect("connected");
    connection.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    let call = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(4, 0, 0, &[]),
        frame(HEADERS, 4, 1, &head),
        frame(0, 1, 1, &[0; 5]),
    ];
    connection.write_all(&call.concat()).expect("written");
    loop {
        let mut head = [0; 9];
        connection.read_exact(&mut head).expect("a frame");
        let mut body = vec![0; usize::from(head[1]) << 8 | usize::from(head[2])];
        connection.read_exact(&mut body).expect("a whole frame");
        if head[8] == 1 && [HEADERS, RST_STREAM].contains(&head[3]) {
            return head[3];
        }
    }
}
