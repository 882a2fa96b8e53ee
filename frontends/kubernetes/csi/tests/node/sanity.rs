//! Runs the parts of the CSI conformance suite (`csi-sanity`) that apply to this driver.

use std::process::Command;

use nova_testkit::programs::installed;

use super::fixture::TestNode;

#[test]
#[ignore = "needs interop tools (csi-sanity)"]
fn passes_csi_sanity() {
    let sanity = installed("csi-sanity");
    let node = TestNode::start();
    let output = Command::new(sanity)
        .arg(format!("--csi.endpoint=unix://{}", node.csi_socket().display()))
        .arg(format!("--csi.mountdir={}", node.path("mount").display()))
        .arg(format!("--csi.stagingdir={}", node.path("staging").display()))
        .args(["--ginkgo.no-color", "--ginkgo.focus=Identity Service|Node Service"])
        // This case needs a controller-provisioned volume, and the driver supports only inline volumes.
        .arg("--ginkgo.skip=should remove target path")
        .output()
        .unwrap();

    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains(" 10 Passed | 0 Failed "), "{text}");
}
