//! Watches this node's NodeConfig, keeps a copy on disk, and reports its status.

use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use kube::Api;
use kube::api::{Patch, PatchParams};
use kube::runtime::watcher::watch_object;
use nova_daemon::backoff::Backoff;
use nova_kube_api::node_config::{NodeConfig, NodeConfigSpec, NodeConfigStatus};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::context::Context;
use crate::{files, paths};

const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Much lower than the client's default of 30 s, because policy changes wait for the watch after an outage.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3);
const PATCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the NodeConfig that the previous agent saw last, or an empty one.
pub(crate) fn cached() -> NodeConfigSpec {
    let Ok(bytes) = fs::read(cache_file()) else { return NodeConfigSpec::default() };
    match serde_json::from_slice(&bytes) {
        Ok(spec) => spec,
        Err(error) => {
            tracing::warn!(%error, "ignoring the invalid cache {}", cache_file().display());
            NodeConfigSpec::default()
        }
    }
}

/// Publishes every new spec to `config`, and writes `context.status` to the object whenever they differ.
pub(crate) async fn run(context: Context, config: watch::Sender<Arc<NodeConfigSpec>>) -> Infallible {
    let api = Api::all(context.client.clone());
    let observed = watch::Sender::new(None);
    tokio::select! {
        never = follow(&api, &context.options.node, &config, &observed) => never,
        never = report(&api, &context, observed.subscribe()) => never,
    }
}

/// Watches the object. `observed` is its status, or `None` while it does not exist.
async fn follow(
    api: &Api<NodeConfig>,
    node: &str,
    config: &watch::Sender<Arc<NodeConfigSpec>>,
    observed: &watch::Sender<Option<NodeConfigStatus>>,
) -> Infallible {
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    let mut events = pin!(watch_object(api.clone(), node));
    loop {
        match events.next().await {
            Some(Ok(Some(NodeConfig { spec, status, .. }))) => {
                let status = Some(status.unwrap_or_default());
                observed.send_if_modified(|current| std::mem::replace(current, status.clone()) != status);

                if **config.borrow() != spec {
                    if let Err(error) = store(&spec) {
                        tracing::warn!("{error:#}");
                    }
                    config.send_replace(Arc::new(spec));
                }
            }
            Some(Ok(None)) | None => {
                tracing::warn!("NodeConfig {node} does not exist; check the log of nova-controller if this persists");
                observed.send_replace(None);
            }
            Some(Err(error)) => {
                tracing::warn!(%error, "failed to watch NodeConfig {node}; keeping the last known version");
                backoff.wait().await;
            }
        }
    }
}

async fn report(
    api: &Api<NodeConfig>,
    context: &Context,
    mut observed: watch::Receiver<Option<NodeConfigStatus>>,
) -> Infallible {
    let node = &context.options.node;
    let mut desired = context.status.subscribe();
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);

    loop {
        let status = desired.borrow_and_update().clone();
        // A node that is not ready has a message, unless the agent has only just started and cannot tell yet.
        let is_known = status.ready || !status.message.is_empty();
        let is_outdated = observed.borrow_and_update().as_ref().is_some_and(|current| *current != status);

        if is_known
            && is_outdated
            && let Err(error) = patch_status(api, node, &status).await
        {
            tracing::warn!(%error, "failed to update the status of NodeConfig {node}");
            backoff.wait().await;
            continue;
        }

        tokio::select! {
            _ = desired.changed() => {}
            _ = observed.changed() => {}
        }
    }
}

async fn patch_status(api: &Api<NodeConfig>, node: &str, status: &NodeConfigStatus) -> anyhow::Result<()> {
    let params = PatchParams::default();
    let patch = Patch::Merge(json!({"status": status}));
    timeout(PATCH_TIMEOUT, api.patch_status(node, &params, &patch)).await??;
    Ok(())
}

fn store(spec: &NodeConfigSpec) -> anyhow::Result<()> {
    let json = serde_json::to_vec(spec)?;
    files::write(&cache_file(), &json, 0o600, None)?;
    Ok(())
}

fn cache_file() -> PathBuf {
    Path::new(paths::CACHE).join("node-config.json")
}
