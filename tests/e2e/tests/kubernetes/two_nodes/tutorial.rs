//! Runs the commands of the Kubernetes tutorial, and compares their output with the page.
//!
//! The tutorial installs and uninstalls the chart itself. It needs a cluster without the release, but with the images
//! that the step `install` has imported.

use anyhow::ensure;
use nova_e2e::kubernetes::{Cluster, NODES, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use nova_testkit::workspace_root;

const PAGE: &str = include_str!("../../../../../docs/kubernetes/tutorial.md");
/// Replaces `ID` in the page's commands.
const DENIAL_ID: &str = "$(nova observe -n shop | awk '/invoices/ { id = $1 } END { print id }')";

pub(super) fn follow_page(cluster: &Cluster) -> anyhow::Result<()> {
    provide_images(cluster)?;

    let nova = Artifacts::from_env()?.binary("nova");
    let prelude = format!("cd '{}'; nova() {{ '{}' \"$@\"; }}\n", workspace_root().display(), nova.display());

    let blocks: Vec<&str> = PAGE.split("```").skip(1).step_by(2).collect();
    for (index, block) in blocks.iter().enumerate() {
        let Some(commands) = block.strip_prefix("sh\n") else { continue };
        let script = prelude.clone() + &commands.replace(" ID", &format!(" {DENIAL_ID}"));

        let output = match blocks.get(index + 1).and_then(|next| next.strip_prefix("text\n")) {
            // Policies and Events take effect asynchronously.
            Some(expected) => wait_until(commands, || expect_output(cluster, &script, expected))?,
            None => cluster.on("control", &script)?,
        };
        println!("{output}");
    }

    Ok(())
}

/// Gives local images the names that the page uses. Every test image has BusyBox.
fn provide_images(cluster: &Cluster) -> anyhow::Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    let script = format!(
        "export CONTAINERD_NAMESPACE=k8s.io
         for name in nova-node nova-controller nova-uds-csi; do
             ctr images tag --force localhost/$name:test registry.example.com/nova/$name:{version}
         done
         ctr images tag --force localhost/curl:1 docker.io/library/busybox:1.37
         ctr images tag --force localhost/curl:1 docker.io/curlimages/curl:8.16.0"
    );

    for node in NODES {
        cluster.on(node, &script)?;
    }
    Ok(())
}

/// Runs a script and returns its output, which must contain the lines of `expected`. `...` stands for any text.
fn expect_output(cluster: &Cluster, script: &str, expected: &str) -> anyhow::Result<String> {
    let output = cluster.on("control", script)?;
    for part in expected.lines().flat_map(|line| line.split("...")) {
        ensure!(output.contains(part), "{part:?} is not in the output: {output}");
    }
    Ok(output)
}
