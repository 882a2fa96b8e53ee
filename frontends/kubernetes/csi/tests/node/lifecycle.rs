//! Tests for driver startup, kubelet registration and shutdown.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use nova_testkit::{TIMEOUT, wait_until};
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

use super::fixture::{DRIVER, TestNode, connect};

#[tokio::test]
async fn registers_again_after_kubelet_restart() {
    let node = TestNode::start();
    let run = |option: &str| node.command().arg(option).output().unwrap();
    let metrics = || String::from_utf8(run("--metrics").stdout).unwrap();
    assert!(metrics().contains("\nnova_csi_registered 0\n"), "{}", metrics());

    for _ in 0..2 {
        let mut registration = RegistrationClient::new(connect(&node.registration_socket()).await);
        let info = registration.get_info(InfoRequest {}).await.unwrap().into_inner();
        assert_eq!((info.r#type.as_str(), info.name.as_str()), ("CSIPlugin", DRIVER));
        assert_eq!(Path::new(&info.endpoint), node.csi_socket());
        assert_eq!(info.supported_versions, ["1.0.0"]);

        let mut driver = NodeClient::new(connect(Path::new(&info.endpoint)).await);
        let node_info = driver.node_get_info(NodeGetInfoRequest {}).await.unwrap().into_inner();
        assert_eq!(node_info.node_id, "node-1");

        let registered = RegistrationStatus { plugin_registered: true, error: String::new() };
        registration.notify_registration_status(registered).await.unwrap();
    }

    assert!(metrics().contains("\nnova_csi_registered 1\n"), "{}", metrics());
    assert!(metrics().contains("nova_csi_calls_total{call=\"publish\",code=\"Ok\"} 0\n"), "{}", metrics());
    assert!(run("--probe").status.success());

    node.signal(Signal::SIGSTOP);
    let mut probe = node.command().arg("--probe").spawn().unwrap();
    sleep(Duration::from_secs(1)).await;
    let status = probe.try_wait().unwrap();
    let _ = probe.kill();
    let _ = probe.wait();
    node.signal(Signal::SIGCONT);
    assert!(!status.is_some_and(|status| status.success()), "probe should not succeed while the driver hangs");
}

#[tokio::test]
async fn reports_identity_and_capabilities() {
    let node = TestNode::start();
    let channel = connect(&node.csi_socket()).await;
    let mut identity = IdentityClient::new(channel.clone());
    let info = identity.get_plugin_info(GetPluginInfoRequest {}).await.unwrap().into_inner();
    assert_eq!((info.name.as_str(), info.vendor_version.as_str()), (DRIVER, env!("CARGO_PKG_VERSION")));

    identity.get_plugin_capabilities(GetPluginCapabilitiesRequest {}).await.unwrap();
    identity.probe(ProbeRequest {}).await.unwrap();
    let mut driver = NodeClient::new(channel.clone());
    let capabilities = driver.node_get_capabilities(NodeGetCapabilitiesRequest {}).await.unwrap().into_inner();
    let capabilities: Vec<_> = capabilities.capabilities.into_iter().map(|capability| capability.r#type).collect();
    assert_eq!(capabilities, [Some(Type::Rpc(Rpc { r#type: rpc::Type::VolumeMountGroup.into() }))]);

    let mut grpc = tonic::client::Grpc::new(channel);
    for method in [
        "/csi.v1.Node/NodeStageVolume",
        "/csi.v1.Node/NodeUnstageVolume",
        "/csi.v1.Node/NodeGetVolumeStats",
        "/csi.v1.Node/NodeExpandVolume",
        "/csi.v1.Controller/CreateVolume",
    ] {
        grpc.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<NodeGetInfoRequest, NodeGetInfoResponse>::default();
        let response = grpc.unary(Request::new(NodeGetInfoRequest {}), PathAndQuery::from_static(method), codec).await;
        assert_eq!(response.expect_err(method).code(), Code::Unimplemented, "{method}");
    }
}

#[test]
fn raises_fd_limit() {
    let mut node = TestNode::stopped();
    node.start_with_low_fd_limit();
    let (soft, hard) = node.fd_limits();
    assert_eq!(soft, hard);
}

#[tokio::test]
async fn serves_whenever_discoverable() {
    let mut node = TestNode::stopped();
    let csi_socket = node.csi_socket();
    let registration = node.registration_socket();
    node.spawn();

    wait_until("driver is discoverable", || {
        let discoverable = registration.exists();
        let serving = UnixStream::connect(&csi_socket).is_ok();
        assert!(serving || !discoverable, "registration socket appeared before the CSI socket was ready");
        discoverable
    });

    node.terminate();
    wait_until("CSI socket is removed", || {
        let exists = csi_socket.exists();
        assert!(exists || !registration.exists(), "registration socket outlived the CSI socket");
        !exists
    });
    assert!(node.wait_for_exit().await.success(), "{}", node.log());

    let probe = node.command().arg("--probe").output().unwrap();
    assert!(!probe.status.success() && String::from_utf8_lossy(&probe.stderr).contains("--kubelet-root"), "{probe:?}");
}

#[tokio::test]
async fn retries_rejected_registration() {
    let node = TestNode::start();
    let ready = || {
        let output = node.command().arg("--ready").output().unwrap();
        (output.status.success(), String::from_utf8(output.stdout).unwrap())
    };

    let socket = || {
        let metadata = fs::symlink_metadata(node.registration_socket()).ok()?;
        UnixStream::connect(node.registration_socket()).ok()?;
        Some((metadata.ino(), metadata.ctime(), metadata.ctime_nsec()))
    };

    let mut driver = node.node_client().await;
    let mut registration = RegistrationClient::new(connect(&node.registration_socket()).await);
    registration.get_info(InfoRequest {}).await.unwrap();
    let first = socket();
    let rejected = RegistrationStatus { plugin_registered: false, error: "no API server".to_owned() };
    registration.notify_registration_status(rejected).await.unwrap();
    assert_eq!(ready(), (false, "the kubelet rejected the driver: no API server\n".to_owned()));
    assert!(node.log().contains("no API server"), "{}", node.log());

    // The kubelet does not retry registration on the same socket.
    wait_until("registration socket is recreated", || socket().is_some_and(|current| Some(current) != first));
    driver.node_get_info(NodeGetInfoRequest {}).await.unwrap();
    let mut registration = RegistrationClient::new(connect(&node.registration_socket()).await);
    let registered = RegistrationStatus { plugin_registered: true, error: String::new() };
    registration.notify_registration_status(registered).await.unwrap();
    assert_eq!(ready(), (true, String::new()));
}

#[tokio::test]
async fn second_driver_exits_harmlessly() {
    let node = TestNode::start();
    let second = node.command().output().unwrap();
    let stderr = String::from_utf8_lossy(&second.stderr);
    assert!(!second.status.success() && stderr.contains("another daemon is already listening"), "{stderr}");
    node.node_client().await.node_get_info(NodeGetInfoRequest {}).await.unwrap();
    connect(&node.registration_socket()).await;
}

#[tokio::test]
async fn replaces_only_stale_sockets() {
    let mut node = TestNode::stopped();
    for path in [node.csi_socket(), node.registration_socket()] {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        drop(UnixListener::bind(&path).unwrap());
        // A process that another test has just forked may still hold the listener.
        wait_until("socket is stale", || UnixStream::connect(&path).is_err());
        assert!(path.exists());
    }

    node.start_driver();
    node.terminate();
    assert!(node.wait_for_exit().await.success(), "{}", node.log());

    fs::write(node.registration_socket(), "mine").unwrap();
    let output = node.command().output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && stderr.contains("path exists and is not a socket"), "{stderr}");
    assert_eq!(fs::read_to_string(node.registration_socket()).unwrap(), "mine");
    assert!(!node.csi_socket().exists());
}

/// During plugin discovery the kubelet sends the socket path as `:authority`, which is not a valid host.
#[test]
fn accepts_any_authority() {
    let node = TestNode::start();
    let socket = node.csi_socket().display().to_string();
    assert_eq!(first_response_frame(&node, Some("localhost")), HEADERS);
    assert_eq!(first_response_frame(&node, None), HEADERS);
    assert_eq!(first_response_frame(&node, Some(&socket)), HEADERS);
}

const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;

/// Sends a raw HTTP/2 request with this `:authority` and returns the type of the first response frame. gRPC clients
/// cannot send all of these values.
fn first_response_frame(node: &TestNode, authority: Option<&str>) -> u8 {
    let mut fields = vec![
        (":method", "POST"),
        (":scheme", "http"),
        (":path", "/csi.v1.Identity/Probe"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];

    fields.extend(authority.map(|authority| (":authority", authority)));

    // Pseudo-headers must come first.
    fields.sort_by_key(|(name, _)| !name.starts_with(':'));
    let mut block = Vec::new();
    for (name, value) in fields {
        // HPACK literal header field without indexing.
        block.push(0);
        for text in [name, value] {
            block.push(u8::try_from(text.len()).ok().filter(|length| *length < 127).unwrap());
            block.extend_from_slice(text.as_bytes());
        }
    }

    let frame = |kind: u8, flags: u8, stream: u8, body: &[u8]| {
        let length = u8::try_from(body.len()).unwrap();
        [&[0, 0, length, kind, flags, 0, 0, 0, stream][..], body].concat()
    };

    let mut connection = UnixStream::connect(node.csi_socket()).unwrap();
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();

    let request = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(4, 0, 0, &[]),
        frame(HEADERS, 4, 1, &block),
        frame(0, 1, 1, &[0; 5]),
    ];

    connection.write_all(&request.concat()).unwrap();
    loop {
        let mut header = [0; 9];
        connection.read_exact(&mut header).unwrap();
        let mut body = vec![0; usize::from(header[1]) << 8 | usize::from(header[2])];
        connection.read_exact(&mut body).unwrap();
        if header[8] == 1 && [HEADERS, RST_STREAM].contains(&header[3]) {
            return header[3];
        }
    }
}
