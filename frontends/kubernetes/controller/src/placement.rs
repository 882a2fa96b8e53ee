//! The part of `helm test` that checks which nodes and pods are within reach of the controller's keys.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use nova_kube_api::guard::Guarded;

/// The chart's ServiceAccounts that can read the keys.
const PRIVILEGED_ACCOUNTS: [&str; 2] = ["nova-controller", "nova-uninstall"];

/// Options of `nova-controller check-placement`.
#[derive(Debug, clap::Args)]
pub struct PlacementOptions {
    /// Label of the controller's node selector (may be repeated)
    #[arg(long = "node-label", value_name = "KEY=VALUE")]
    node_labels: Vec<String>,
    /// Namespace whose pods may run on the controller's nodes (may be repeated)
    #[arg(long = "trusted-namespace", value_name = "NAME")]
    trusted_namespaces: Vec<String>,
}

/// Checks the placement of a pinned controller. Without a node selector, it only warns and needs no API access.
///
/// # Errors
/// Fails if a selected node has a tenant's pod, or if another node has a pod that can read the keys.
pub async fn check(options: PlacementOptions) -> anyhow::Result<()> {
    if options.node_labels.is_empty() {
        tracing::warn!(
            "the controller is not pinned, so any node can come to run it and read all keys; set controller.nodeSelector"
        );
        return Ok(());
    }

    let client = Client::try_default().await.context("failed to configure the Kubernetes client")?;
    let selector = ListParams::default().labels(&options.node_labels.join(","));
    let nodes = Api::<Guarded<Node>>::all(client.clone()).list(&selector).await.context("failed to list nodes")?;
    let nodes: BTreeSet<_> = nodes.iter().map(ResourceExt::name_any).collect();

    let mut problems = describe_stray_pods(&client, &nodes).await?;
    for node in &nodes {
        problems.extend(describe_tenant_pods(&client, node, &options.trusted_namespaces).await?);
    }

    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

/// Describes the privileged pods outside `nodes`. Finished pods count, because their kubelet can still request tokens.
async fn describe_stray_pods(client: &Client, nodes: &BTreeSet<String>) -> anyhow::Result<Vec<String>> {
    let api = Api::<Guarded<Pod>>::default_namespaced(client.clone());

    let mut problems = Vec::new();
    for account in PRIVILEGED_ACCOUNTS {
        let params = ListParams::default().fields(&format!("spec.serviceAccountName={account}"));
        for pod in api.list(&params).await.context("failed to list nova's pods")? {
            let name = pod.name_any();
            let pod = pod.decode().with_context(|| format!("failed to decode pod {name}"))?;
            let Some(node) = pod.spec.and_then(|spec| spec.node_name) else { continue };

            // The API server rejects a pod's tokens a minute after its deletion timestamp.
            if !nodes.contains(&node) && pod.metadata.deletion_timestamp.is_none() {
                problems.push(format!(
                    "pod {name} exposes the keys to {node}, which controller.nodeSelector does not select; delete the pod"
                ));
            }
        }
    }

    Ok(problems)
}

/// Describes the tenants' unfinished pods on `node`. DaemonSets are not exempt, because tenants can create them too.
async fn describe_tenant_pods(client: &Client, node: &str, trusted: &[String]) -> anyhow::Result<Vec<String>> {
    let api = Api::<Guarded<Pod>>::all(client.clone());
    let fields = format!("spec.nodeName={node},status.phase!=Succeeded,status.phase!=Failed");
    let params = ListParams::default().fields(&fields);

    let mut problems = Vec::new();
    for pod in api.list(&params).await.with_context(|| format!("failed to list the pods of {node}"))? {
        let namespace = pod.namespace().unwrap_or_default();
        if !trusted.contains(&namespace) {
            problems.push(format!(
                "pod {namespace}/{} runs on the controller's node {node}; move it, or add its namespace to \
                 test.trustedNamespaces",
                pod.name_any()
            ));
        }
    }

    Ok(problems)
}
