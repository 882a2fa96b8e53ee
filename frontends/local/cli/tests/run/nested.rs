//! `--nested`.

use std::process::Command;

use nova_testkit::oci::{Layer, busybox};
use nova_testkit::programs::try_run;

use crate::common::Host;

#[test]
#[ignore = "needs root and nova tools"]
fn nests_sandboxes_without_reaching_host() {
    let Some(host) = Host::enter(&nests_sandboxes_without_reaching_host).map(Host::rootless) else { return };
    std::fs::write(host.dir().join("probe.c"), include_str!("../vsock_probe.c")).unwrap();
    try_run(Command::new("cc").args(["-no-pie", "-o", "vsock-probe", "probe.c"]).current_dir(host.dir())).unwrap();

    let tools = Layer::new().program("bwrap").program("bindfs").program("unshare");
    let tools = tools.program(host.dir().join("vsock-probe"));
    let tools = tools.file("nested.sh", 0o644, include_str!("nested.sh"));
    let image = busybox().layer(tools).write(&host.dir().join("image"));

    assert!(host.error(&format!("run --nested --isolation container {image}")).contains("--nested: user namespaces"));
    assert_eq!(host.nova(&format!("run --nested --init {image} sh /nested.sh")), "2\n65534\n");
}
