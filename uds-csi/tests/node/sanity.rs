//! The conformance suite of the Container Storage Interface, as far as it is about what this driver has. The suite is the one that
//! `cargo xtask setup` builds; without it the test says SKIPPED, except in CI, where it fails.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::node::Node;

const VERSION: &str = "5.6.0";

fn program() -> Option<PathBuf> {
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().expect("the target folder").join("nova-cache/tools");
    let found = Some(cache.join(format!("csi-sanity-{VERSION}/csi-sanity"))).filter(|path| path.is_file());
    if found.is_none() {
        assert!(std::env::var_os("NOVA_CI").is_none(), "no csi-sanity {VERSION}: run cargo xtask setup");
        println!("SKIPPED: no csi-sanity {VERSION}; cargo xtask setup builds it");
    }
    found
}

#[test]
fn the_conformance_suite_finds_no_fault() {
    let Some(sanity) = program() else { return };
    let node = Node::start();
    let output = Command::new(sanity)
        .arg(format!("--csi.endpoint=unix://{}", node.calls().display()))
        .arg(format!("--csi.mountdir={}", node.path("mount").display()))
        .arg(format!("--csi.stagingdir={}", node.path("staging").display()))
        .args(["--ginkgo.no-color", "--ginkgo.focus=Identity Service|Node Service"])
        // It wants a volume of a controller, which inline volumes do not have.
        .arg("--ginkgo.skip=should remove target path")
        .output()
        .expect("it runs");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains(" 10 Passed | 0 Failed "), "{text}");
}
