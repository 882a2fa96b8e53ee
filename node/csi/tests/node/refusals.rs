//! What the pod's event says when there is no volume, and what an operator reads who starts the driver in a wrong way.

use std::process::Command;

use nix::mount::{MsFlags, mount};
use tonic::Code;

use super::fixture::{A, GROUP, Node};

#[tokio::test]
#[ignore = "root: needs root"]
async fn a_refused_volume_says_what_to_write_and_mounts_nothing() {
    let node = Node::with_mounts();
    let mut driver = node.driver().await;
    let refused = driver.node_publish_volume(node.volume(A, "uds", "")).await.expect_err("no group");
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().contains("set `securityContext.fsGroup` in its spec"), "{refused}");
    let mut readonly = node.volume(A, "uds", GROUP);
    readonly.readonly = true;
    let mut traversal = node.volume(A, "uds", GROUP);
    traversal.target_path = node.path("k/pods/../../uds").display().to_string();
    for request in [readonly, traversal] {
        assert_eq!(driver.node_publish_volume(request).await.expect_err("refused").code(), Code::InvalidArgument);
    }
    assert!(node.mounted().is_empty() && !node.path("uds").exists(), "{:?}", node.mounted());
}

#[tokio::test]
#[ignore = "root: needs root"]
async fn a_driver_whose_mounts_nobody_sees_says_so() {
    let mut node = Node::with_mounts();
    assert_eq!(node.said().matches("mountPropagation: Bidirectional").count(), 2, "{}", node.said());
    node.terminate();
    node.ended().await;
    let none = None::<&str>;
    mount(none, &node.path(""), none, MsFlags::MS_SHARED, none).expect("shared");
    node.run();
    assert_eq!(node.said().matches("mountPropagation: Bidirectional").count(), 2, "{}", node.said());
}

#[test]
fn folders_without_limits_are_refused_and_one_option_says_where_the_kubelet_is() {
    let node = Node::empty();
    for (option, value) in [("--size", "0"), ("--size", "2Gi"), ("--inodes", "7"), ("--driver", "a/b")] {
        let refused = node.command().args([option, value]).output().expect("it runs");
        assert_eq!(refused.status.code(), Some(2), "{option} {value}");
    }
    let mut program = Command::new(env!("CARGO_BIN_EXE_nova-uds-csi"));
    let unnamed = program.output().expect("it runs");
    assert!(String::from_utf8_lossy(&unnamed.stderr).contains("--node-id is missing"));
    let help = String::from_utf8(program.arg("--help").output().expect("it runs").stdout).expect("text");
    assert_eq!(help.matches("--kubelet").count(), 1, "{help}");
}
