//! Tests for the errors reported for rejected volumes and for driver misconfiguration.

use std::process::Command;

use nix::mount::{MsFlags, mount};
use tonic::Code;

use super::fixture::{FS_GROUP, POD_A, TestNode};

#[tokio::test]
#[ignore = "needs root"]
async fn rejects_invalid_volume_with_remedy() {
    let node = TestNode::with_mounts();
    let mut driver = node.node_client().await;
    let error = driver.node_publish_volume(node.publish_request(POD_A, "uds", "")).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    assert!(error.message().contains("set `securityContext.fsGroup` in its spec"), "{error}");

    let mut readonly = node.publish_request(POD_A, "uds", FS_GROUP);
    readonly.readonly = true;
    let mut traversal = node.publish_request(POD_A, "uds", FS_GROUP);
    traversal.target_path = node.path("k/pods/../../uds").display().to_string();

    for request in [readonly, traversal] {
        assert_eq!(driver.node_publish_volume(request).await.unwrap_err().code(), Code::InvalidArgument);
    }

    assert!(node.mounts().is_empty() && !node.path("uds").exists(), "{:?}", node.mounts());
}

#[tokio::test]
#[ignore = "needs root"]
async fn warns_without_mount_propagation() {
    let mut node = TestNode::with_mounts();
    assert_eq!(node.log().matches("mountPropagation: Bidirectional").count(), 2, "{}", node.log());

    node.terminate();
    node.wait_for_exit().await;
    let none = None::<&str>;
    mount(none, &node.path(""), none, MsFlags::MS_SHARED, none).unwrap();
    node.start_driver();
    assert_eq!(node.log().matches("mountPropagation: Bidirectional").count(), 2, "{}", node.log());
}

#[test]
fn validates_command_line() {
    let node = TestNode::stopped();
    for (option, value) in [("--size", "0"), ("--size", "2Gi"), ("--inodes", "7"), ("--driver", "a/b")] {
        let output = node.command().args([option, value]).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{option} {value}");
    }

    let mut program = Command::new(env!("CARGO_BIN_EXE_nova-uds-csi"));
    let no_node_id = program.output().unwrap();
    assert!(String::from_utf8_lossy(&no_node_id.stderr).contains("--node-id is missing"));

    let help = String::from_utf8(program.arg("--help").output().unwrap().stdout).unwrap();
    assert_eq!(help.matches("--kubelet").count(), 1, "{help}");
}
