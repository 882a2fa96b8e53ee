//! Runs the examples of `docs/kubernetes/sockets.md`. Without Kata, only the runtime class differs.

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, NODES, scripts_dir, wait_until};

use super::release::clients_binary;
use super::with_class;

const PAGE: &str = include_str!("../../../../../docs/kubernetes/sockets.md");
const NAMESPACE: &str = "sockets";
const CALL_STOCK: &str = "/.nova/bin/nova-probe grpc --socket=/sockets/mesh.sock --host=stock --port=9000";
/// The program `stock` of the examples: grpc-go's interop server, whose socket has the default mode.
const STOCK: &str = "#!/bin/sh\nexec nova-clients grpc-app -records /dev/null -address ${1#--listen=}";

pub(super) fn run_examples(cluster: &Cluster) -> anyhow::Result<()> {
    let cases = [provide_images, follow_page, enforces_rules, ignores_symlinks, follows_policy_change];
    let result = cases.into_iter().try_for_each(|case| case(cluster));
    let result = result.with_context(|| cluster.kubectl("events -n sockets").unwrap_or_else(|error| error.to_string()));

    cluster.kubectl("delete pods -n sockets --all --grace-period=1")?;
    cluster.kubectl("delete namespace sockets --ignore-not-found")?;
    result?;

    for node in NODES {
        wait_until("the volumes are removed", || cluster.on(node, "! ls /run/aether/uds | grep ."))?;
    }
    Ok(())
}

/// Gives local images the names that the examples use.
fn provide_images(cluster: &Cluster) -> anyhow::Result<()> {
    let script = format!(
        "export CONTAINERD_NAMESPACE=k8s.io
         echo '{STOCK}' >/run/stock; chmod +x /run/stock
         '{}/image.sh' stock /run/stock '{}' | ctr images import -
         rm /run/stock
         ctr images tag --force localhost/stock:1 registry.example.com/stock:1
         ctr images tag --force localhost/nginx:1 docker.io/library/nginx:1.28
         ctr images tag --force localhost/curl:1 docker.io/curlimages/curl:8.16.0",
        scripts_dir().display(),
        clients_binary()?,
    );
    NODES.iter().try_for_each(|node| cluster.on(node, &script).map(drop))
}

fn follow_page(cluster: &Cluster) -> anyhow::Result<()> {
    for block in PAGE.split("```").skip(1).step_by(2) {
        match block.split_once('\n') {
            Some(("yaml", manifests)) => {
                cluster.apply(with_class(cluster, manifests))?;
            }
            Some(("console", session)) => run_session(cluster, session)?,
            _ => anyhow::bail!("cannot run this example: {block}"),
        }
    }
    Ok(())
}

/// Repeats each command of a console session until it has the output that follows it.
fn run_session(cluster: &Cluster, session: &str) -> anyhow::Result<()> {
    for step in session.replace("\\\n", "").split("$ ").skip(1) {
        let (command, expected) = step.split_once('\n').context("the command has no end")?;
        wait_until(command, || {
            let output = cluster.on("control", command)?;
            ensure!(output.split_whitespace().eq(expected.split_whitespace()), "{output}");
            Ok(())
        })?;
    }
    Ok(())
}

fn enforces_rules(cluster: &Cluster) -> anyhow::Result<()> {
    for route in ["", "--unix-socket /sockets/mesh.sock"] {
        let call = format!("curl -s -o /dev/null -w '%{{http_code}}' -X POST {route} http://orders/");
        let status = cluster.exec(NAMESPACE, "client", &call)?;
        ensure!(status == "403", "{call}: {status}");
    }

    // The egress socket has the identity of its own pod.
    let error = cluster.exec(NAMESPACE, "orders", CALL_STOCK).err().context("orders called stock")?;
    ensure!(error.to_string().contains("gRPC status 7"), "{error}");
    Ok(())
}

/// Points the policy at a symlink to the working socket. The relay would serve the call if it followed the link.
fn ignores_symlinks(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.exec(NAMESPACE, "stock", "ln -s grpc.sock /sockets/next.sock")?;
    cluster
        .kubectl(r#"patch endpointpolicy stock -n sockets --type=merge -p {"spec":{"udsSocket":"uds/next.sock"}}"#)?;

    wait_until("calls to stock are unavailable", || {
        let error = cluster.exec(NAMESPACE, "client", CALL_STOCK).err().context("the call succeeded")?;
        ensure!(error.to_string().contains("gRPC status 14"), "{error}");
        Ok(())
    })
}

fn follows_policy_change(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.exec(NAMESPACE, "stock", "cd /sockets; rm next.sock; ln grpc.sock next.sock")?;
    wait_until("stock serves on the new socket", || cluster.exec(NAMESPACE, "client", CALL_STOCK))?;

    let status = cluster.get("pod stock -n sockets")?["status"].take();
    ensure!(status["containerStatuses"][0]["restartCount"] == 0, "{status}");
    Ok(())
}
