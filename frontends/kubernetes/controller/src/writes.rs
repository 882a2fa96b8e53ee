//! The requests that a reconciliation results in. Each replacement is conditional on the cached resource version.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use k8s_openapi::api::core::v1::{Node, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ManagedFieldsEntry, OwnerReference, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, ObjectMeta, Patch, PatchParams, PostParams, Request};
use kube::runtime::events::{Event, EventType, Recorder};
use kube::{Api, Client, Resource, ResourceExt};
use nova_kube_api::guard::Guarded;
use nova_kube_api::inventory::PodInventory;
use nova_kube_api::node_config::NodeConfig;
use nova_kube_api::policy::PolicyState;
use serde::Serialize;
use serde_json::{Value, json};

use crate::metrics::Metrics;

/// Maximum number of requests that one job has in flight.
const MAX_CONCURRENT_WRITES: usize = 8;
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length in bytes of a status message. It is also the note of an Event, which may have 1,024.
const MAX_MESSAGE_LEN: usize = 1000;

/// A change to one object.
pub(crate) enum Write {
    NodeConfig(Box<NodeConfig>),
    PolicyState(Box<PolicyState>),
    PodInventory(Box<PodInventory>),
    NodeLabels { node: String, labels: Value },
    Status(Box<StatusUpdate>),
}

/// A new status for an object.
pub(crate) struct StatusUpdate {
    resource: ApiResource,
    object: ObjectReference,
    pub(crate) patch: Value,
    /// The condition to report as an Event once the status is written.
    event: Option<Condition>,
}

/// The result of a write, ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WriteOutcome {
    Written,
    /// The cache was behind.
    Conflict,
    Failed,
}

/// Performs [`Write`]s.
pub(crate) struct Writer<'a> {
    pub(crate) client: &'a Client,
    pub(crate) metrics: &'a Metrics,
}

impl Write {
    /// Replaces the fields of `status`, whose `Ready` condition is `ready` and was in `previous`.
    pub(crate) fn status<K: Resource<DynamicType = ()>>(
        object: &K,
        status: &impl Serialize,
        ready: &Condition,
        previous: &[Condition],
    ) -> Self {
        Self::Status(Box::new(StatusUpdate {
            resource: ApiResource::erase::<K>(&()),
            object: object.object_ref(&()),
            patch: json!({"metadata": {"resourceVersion": object.resource_version()}, "status": status}),
            event: if previous.contains(ready) { None } else { Some(ready.clone()) },
        }))
    }

    fn describe(&self) -> String {
        match self {
            Self::NodeConfig(config) => format!("NodeConfig {}", config.name_any()),
            Self::PolicyState(state) => format!("PolicyState {}", state.name_any()),
            Self::PodInventory(inventory) => format!("PodInventory {}", inventory.name_any()),
            Self::NodeLabels { node, .. } => format!("the labels of Node {node}"),
            Self::Status(update) => {
                let (namespace, name) = update.key();
                format!("the status of {} {namespace}/{name}", update.resource.kind)
            }
        }
    }
}

impl StatusUpdate {
    pub(crate) fn key(&self) -> (&str, &str) {
        (self.object.namespace.as_deref().unwrap_or_default(), self.object.name.as_deref().unwrap_or_default())
    }
}

impl Writer<'_> {
    /// Performs all writes, and returns the worst outcome.
    pub(crate) async fn write_all(&self, writes: &[Write]) -> WriteOutcome {
        let attempts: Vec<_> = writes.iter().map(|write| self.attempt(write).boxed()).collect();
        let mut results = stream::iter(attempts).buffer_unordered(MAX_CONCURRENT_WRITES);

        let mut worst = WriteOutcome::Written;
        while let Some(outcome) = results.next().await {
            worst = worst.max(outcome);
        }
        worst
    }

    async fn attempt(&self, write: &Write) -> WriteOutcome {
        let error = match tokio::time::timeout(WRITE_TIMEOUT, self.write(write)).await {
            Ok(Ok(())) => return WriteOutcome::Written,
            Ok(Err(kube::Error::Api(status))) if matches!(status.code, 404 | 409) => return WriteOutcome::Conflict,
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };

        tracing::warn!("failed to write {}, retrying: {error}", write.describe());
        self.metrics.errors.fetch_add(1, Ordering::Relaxed);
        WriteOutcome::Failed
    }

    async fn write(&self, write: &Write) -> kube::Result<()> {
        match write {
            Write::NodeConfig(config) => self.put(&**config).await,
            Write::PolicyState(state) => self.put(&**state).await,
            Write::PodInventory(inventory) => self.put(&**inventory).await,
            Write::NodeLabels { node, labels } => {
                let patch = Patch::Merge(json!({"metadata": {"labels": labels}}));
                let nodes = Api::<Node>::all(self.client.clone());
                nodes.patch_metadata(node, &PatchParams::default(), &patch).await.map(drop)
            }
            Write::Status(update) => self.patch_status(update).await,
        }
    }

    async fn put<K: Resource<DynamicType = ()> + Clone + Serialize>(&self, object: &K) -> kube::Result<()> {
        // One empty entry turns off field management. The API server would otherwise track each pod and Service of a
        // NodeConfig, and send that list with every response and watch event.
        let mut object = object.clone();
        object.meta_mut().managed_fields = Some(vec![ManagedFieldsEntry::default()]);
        let body = serde_json::to_vec(&object).map_err(kube::Error::SerdeError)?;

        let collection = Request::new(K::url_path(&(), None));
        let params = PostParams::default();
        let request = match object.meta().resource_version {
            Some(_) => collection.replace(&object.name_any(), &params, body),
            None => collection.create(&params, body),
        };

        // `Api` would decode the response, although the cache gets the same object from its watch.
        self.client.request_text(request.map_err(kube::Error::BuildRequest)?).await.map(drop)
    }

    async fn patch_status(&self, update: &StatusUpdate) -> kube::Result<()> {
        let (namespace, name) = update.key();
        let api: Api<Guarded<DynamicObject>> = match namespace {
            "" => Api::all_with(self.client.clone(), &update.resource),
            _ => Api::namespaced_with(self.client.clone(), namespace, &update.resource),
        };
        api.patch_status(name, &PatchParams::default(), &Patch::Merge(&update.patch)).await?;

        let Some(Condition { status, reason, message, .. }) = update.event.clone() else { return Ok(()) };
        let type_ = if status == "True" { EventType::Normal } else { EventType::Warning };
        let event = Event { type_, reason, note: Some(message), action: "Reconcile".to_owned(), secondary: None };

        // A shared recorder would merge Events that have the same reason, and keep only the first message.
        let recorder = Recorder::new(self.client.clone(), "nova.io/controller".into());
        if let Err(error) = recorder.publish(&event, &update.object).await {
            tracing::debug!(namespace, name, "failed to record an Event: {error}");
        }

        Ok(())
    }
}

/// Returns the `Ready` condition of `object`, which keeps the transition time in `previous` if its status is the same.
pub(crate) fn ready_condition(
    object: &ObjectMeta,
    previous: &[Condition],
    is_ready: bool,
    reason: &str,
    message: &str,
) -> Condition {
    let status = if is_ready { "True" } else { "False" };
    let since = previous.iter().find(|last| last.status == status).map(|last| last.last_transition_time.clone());
    Condition {
        type_: "Ready".to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: shorten(message),
        observed_generation: object.generation,
        last_transition_time: since.unwrap_or_else(|| Time(Timestamp::now())),
    }
}

/// Truncates a message that may quote user input.
pub(crate) fn shorten(message: &str) -> String {
    let end = message.floor_char_boundary(MAX_MESSAGE_LEN);
    if end < message.len() { format!("{}...", &message[..end]) } else { message.to_owned() }
}

/// Returns the metadata of an object that has the name of `owner` and is deleted with it.
pub(crate) fn owned_by(kind: &str, owner: &ObjectMeta, live: Option<&ObjectMeta>) -> ObjectMeta {
    let name = owner.name.clone().unwrap_or_default();
    let uid = owner.uid.clone().unwrap_or_default();
    let reference = OwnerReference { api_version: "v1".into(), kind: kind.into(), name, uid, ..Default::default() };
    ObjectMeta {
        name: owner.name.clone(),
        owner_references: Some(vec![reference]),
        ..live.cloned().unwrap_or_default()
    }
}
