//! The chart's pre-delete hook. It removes what Helm does not know about, and can be repeated.
//!
//! The nodes clean up after themselves: the hook turns the DaemonSet's `install` into `uninstall`, and waits for the
//! rollout.

use std::fmt::Debug;
use std::time::Duration;

use anyhow::{Context, bail};
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod, Secret};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, Client, Resource, ResourceExt};
use nova_kube_api::guard::Guarded;
use nova_kube_api::names;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::{Instant, sleep};

/// Name of the Deployment and of its Lease.
const CONTROLLER: &str = "nova-controller";
const DAEMON_SET: &str = "nova-node";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PAGE_SIZE: u32 = 500;
/// Maximum number of pods that the refusal names.
const MAX_NAMED_PODS: usize = 10;

/// Options of `nova-controller uninstall`.
#[derive(Debug, clap::Args)]
pub struct UninstallOptions {
    /// How long to wait for the nodes to clean up
    #[arg(long, default_value_t = 180)]
    timeout_seconds: u64,
}

/// Stops the controller, has the nodes clean up, and deletes the controller's objects.
///
/// # Errors
/// Fails without changing anything while nova pods exist. Nodes that do not clean up in time cause only a warning.
pub async fn run(options: UninstallOptions) -> anyhow::Result<()> {
    let client = Client::try_default().await.context("failed to configure the Kubernetes client")?;
    refuse_if_in_use(&client).await?;

    // Without the webhook, the API server admits no further nova pods.
    let stop = Patch::Merge(json!({"spec": {"replicas": 0}}));
    let deployments = Api::<Deployment>::default_namespaced(client.clone());
    if_found(deployments.patch_scale(CONTROLLER, &PatchParams::default(), &stop).await)?;

    let deadline = Instant::now() + Duration::from_secs(options.timeout_seconds);
    clean_nodes(&client, deadline).await?;

    // A controller that is still shutting down could write its objects again.
    let pods = Api::<Pod>::default_namespaced(client.clone());
    let controllers = pods_of(CONTROLLER);
    while !pods.list_metadata(&controllers).await?.items.is_empty() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }

    remove_node_labels(&client).await?;

    let requests = ListParams::default().fields(&format!("spec.signerName={}", names::SVID_SIGNER));
    Api::<Guarded<CertificateSigningRequest>>::all(client.clone())
        .delete_collection(&DeleteParams::default(), &requests)
        .await?;
    delete::<Lease>(&client, CONTROLLER, |_| true).await?;
    delete::<ConfigMap>(&client, names::TRUST_CONFIG_MAP, |_| true).await?;

    // Keys that an administrator supplied are not ours to delete.
    let is_ours = |keys: &Secret| keys.labels().get("app.kubernetes.io/managed-by").is_some_and(|by| by == CONTROLLER);
    delete(&client, names::KEYS_SECRET, is_ours).await
}

async fn refuse_if_in_use(client: &Client) -> anyhow::Result<()> {
    let mut params = ListParams::default().limit(PAGE_SIZE);
    let mut in_use = Vec::new();
    loop {
        let page = Api::<Guarded<Pod>>::all(client.clone()).list(&params).await.context("failed to list pods")?;
        for pod in page.items.into_iter().flat_map(Guarded::decode) {
            let class = pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.as_deref());
            if class.is_some_and(names::is_nova_class) {
                in_use.push(format!("  {}/{}\n", pod.namespace().unwrap_or_default(), pod.name_any()));
            }
        }

        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            break;
        }
    }

    if !in_use.is_empty() {
        bail!(
            "cannot uninstall nova while {} pod(s) use it, including:\n{}\
             Nothing was removed. Remove the label nova.io/runtime-class from their namespaces,\n\
             delete these pods and run `helm uninstall` again,\n\
             or keep nova with `helm rollback RELEASE REVISION` to its current revision.",
            in_use.len(),
            in_use[..in_use.len().min(MAX_NAMED_PODS)].concat(),
        );
    }

    Ok(())
}

async fn clean_nodes(client: &Client, deadline: Instant) -> anyhow::Result<()> {
    let daemon_sets = Api::<DaemonSet>::default_namespaced(client.clone());

    // The kubelet would recreate the volumes' directories. `pause` makes the pod ready once `uninstall` has succeeded.
    let patch = Patch::Strategic(json!({"spec": {
        "updateStrategy": {"rollingUpdate": {"maxUnavailable": "100%"}},
        "template": {"spec": {
            "initContainers": [{"name": "install", "command": ["nova-kube-agent", "uninstall"], "volumeMounts": null}],
            "containers": [{
                "name": "agent", "command": ["nova-kube-agent", "pause"],
                "args": null, "readinessProbe": null, "livenessProbe": null, "startupProbe": null, "volumeMounts": null,
            }],
            "volumes": null,
        }},
    }}));
    if_found(daemon_sets.patch(DAEMON_SET, &PatchParams::default(), &patch).await)?;

    while let Some(daemon_set) = daemon_sets.get_opt(DAEMON_SET).await?
        && !is_rolled_out(&daemon_set)
    {
        if Instant::now() >= deadline {
            return warn_about_unfinished_nodes(client).await;
        }
        sleep(POLL_INTERVAL).await;
    }

    Ok(())
}

fn is_rolled_out(daemon_set: &DaemonSet) -> bool {
    let Some(status) = &daemon_set.status else { return false };
    status.observed_generation == daemon_set.metadata.generation
        && status.updated_number_scheduled.unwrap_or(0) == status.desired_number_scheduled
        && status.number_ready == status.desired_number_scheduled
}

async fn warn_about_unfinished_nodes(client: &Client) -> anyhow::Result<()> {
    for pod in Api::<Pod>::default_namespaced(client.clone()).list(&pods_of(DAEMON_SET)).await? {
        let spec = pod.spec.unwrap_or_default();
        let status = pod.status.unwrap_or_default();
        if spec.containers.iter().any(|agent| agent.args.is_some()) || status.phase.as_deref() != Some("Running") {
            let node = spec.node_name.unwrap_or_default();
            tracing::warn!(node, "the node did not clean up; see \"Uninstall\" in docs/kubernetes/install.md");
        }
    }
    Ok(())
}

async fn remove_node_labels(client: &Client) -> anyhow::Result<()> {
    let nodes = Api::<Guarded<Node>>::all(client.clone());
    let patch = json!({"metadata": {"labels": {names::NODE_READY_LABEL: null, names::NODE_KATA_LABEL: null}}});
    for node in nodes.list(&ListParams::default().labels(names::NODE_READY_LABEL)).await? {
        if_found(nodes.patch(&node.name_any(), &PatchParams::default(), &Patch::Merge(&patch)).await)?;
    }
    Ok(())
}

async fn delete<K>(client: &Client, name: &str, is_ours: impl Fn(&K) -> bool) -> anyhow::Result<()>
where
    K: Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope> + Clone + Debug + DeserializeOwned,
{
    let api = Api::<K>::default_namespaced(client.clone());
    if api.get_opt(name).await?.is_some_and(|object| is_ours(&object)) {
        if_found(api.delete(name, &DeleteParams::default()).await)?;
    }
    Ok(())
}

fn pods_of(component: &str) -> ListParams {
    ListParams::default().labels(&format!("app.kubernetes.io/name={component}"))
}

fn if_found<T>(result: kube::Result<T>) -> kube::Result<()> {
    match result {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        result => result.map(drop),
    }
}
