//! Tracks a cluster's policies with the Kubernetes list-and-watch protocol.
//!
//! ```text
//! list --> watch --server timeout--> watch --> ...
//!   ^        '--any error--> backoff --.
//!   '----------------------------------'
//! ```
//!
//! While the API server is unreachable, the last known policies stay in effect. A cluster without the CRD has no
//! policies.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use nova_daemon::backoff::Backoff;
use serde::Deserialize;
use serde_json::Value;
use thiserror::Error;

use crate::api::{ApiClient, ApiError, WATCH_SECONDS};
use crate::meta::Metadata;
use crate::policy::{EndpointPolicy, GROUP, KIND, PLURAL, VERSION};
use crate::table::PolicyTable;

/// Minimum and maximum delay between watch attempts.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// An error that interrupts the watch.
#[derive(Debug, Error)]
enum WatchError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("the EndpointPolicy CRD is not installed, so no service has a policy; apply the CRD to use policies")]
    NoResource,
    #[error("invalid response from the API server: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("the API server ended the watch: {0}")]
    Ended(String),
    #[error("failed to publish the policy table: {0}")]
    Publish(io::Error),
}

/// Namespace and name of a policy.
type Key = (String, String);

/// Watches the policies of one cluster.
pub struct PolicyWatcher<P> {
    api: ApiClient,
    publish: P,
    /// Each policy, or its parse error.
    policies: BTreeMap<Key, Result<EndpointPolicy, String>>,
    /// The last resource version seen, or `None` if a new list is needed.
    version: Option<String>,
    published: Option<PolicyTable>,
    /// Warnings already logged, to avoid repeating them.
    warnings: BTreeSet<String>,
    last_error: Option<String>,
}

/// A list response. Items are parsed individually, so that one malformed policy cannot hide the others.
#[derive(Deserialize)]
struct List {
    metadata: Metadata,
    items: Vec<Value>,
}

#[derive(Deserialize)]
struct Event {
    #[serde(rename = "type")]
    kind: String,
    object: Value,
}

impl<P: FnMut(&PolicyTable) -> io::Result<()>> PolicyWatcher<P> {
    /// Creates a watcher that calls `publish` with the initial table and after every change. A failed call is retried.
    pub fn new(api: ApiClient, publish: P) -> Self {
        Self {
            api,
            publish,
            policies: BTreeMap::new(),
            version: None,
            published: None,
            warnings: BTreeSet::new(),
            last_error: None,
        }
    }

    /// Runs the watch loop forever.
    pub async fn run(mut self) -> Infallible {
        let mut backoff = Backoff::new(RETRY_DELAYS.0, RETRY_DELAYS.1);
        loop {
            if let Err(error) = self.watch_once().await {
                self.version = None;
                let error = error.to_string();
                if self.last_error.as_ref() != Some(&error) {
                    tracing::warn!("{error}");
                    self.last_error = Some(error);
                }
            }
            backoff.wait().await;
        }
    }

    /// Runs one watch, preceded by a list if necessary.
    async fn watch_once(&mut self) -> Result<(), WatchError> {
        if self.version.is_none() {
            self.list().await?;
        }
        let version = self.version.as_deref().unwrap_or_default();
        let query =
            format!("watch=1&allowWatchBookmarks=true&timeoutSeconds={WATCH_SECONDS}&resourceVersion={version}");
        let mut events = self.api.get(&format!("{}?{query}", resource_path())).await?;
        if self.last_error.take().is_some() {
            tracing::info!("resumed watching {KIND} objects");
        }
        while let Some(line) = events.next_line().await? {
            self.apply_event(serde_json::from_slice(&line)?)?;
        }
        Ok(())
    }

    async fn list(&mut self) -> Result<(), WatchError> {
        let response = self.api.get(&resource_path()).await;
        if matches!(response, Err(ApiError::NotFound)) {
            self.policies.clear();
            self.publish()?;
            return Err(WatchError::NoResource);
        }
        let List { metadata, items } = serde_json::from_slice(&response?.read_to_end().await?)?;
        self.policies = items.iter().map(|object| (key(object), parse_policy(object))).collect();
        self.version = Some(metadata.resource_version);
        self.publish()
    }

    fn apply_event(&mut self, Event { kind, object }: Event) -> Result<(), WatchError> {
        match kind.as_str() {
            "ADDED" | "MODIFIED" => {
                self.policies.insert(key(&object), parse_policy(&object));
            }
            "DELETED" => {
                self.policies.remove(&key(&object));
            }
            "BOOKMARK" => {}
            _ => return Err(WatchError::Ended(object["message"].as_str().unwrap_or(&kind).to_owned())),
        }
        self.version = Some(metadata_field(&object, "resourceVersion"));
        self.publish()
    }

    fn publish(&mut self) -> Result<(), WatchError> {
        let (table, mut warnings) = PolicyTable::new(self.policies.values().flatten());
        warnings.extend(self.policies.values().filter_map(|policy| policy.as_ref().err().cloned()));
        for warning in warnings.difference(&self.warnings) {
            tracing::warn!("{warning}");
        }
        self.warnings = warnings;
        if self.published.as_ref() != Some(&table) {
            (self.publish)(&table).map_err(WatchError::Publish)?;
            self.published = Some(table);
        }
        Ok(())
    }
}

fn resource_path() -> String {
    format!("/apis/{GROUP}/{VERSION}/{PLURAL}")
}

fn key(object: &Value) -> Key {
    (metadata_field(object, "namespace"), metadata_field(object, "name"))
}

/// Returns a string field of an object's metadata.
fn metadata_field(object: &Value, field: &str) -> String {
    object["metadata"][field].as_str().unwrap_or_default().to_owned()
}

/// Parses a policy, or returns the warning to log for it.
fn parse_policy(object: &Value) -> Result<EndpointPolicy, String> {
    EndpointPolicy::deserialize(object).map_err(|error| {
        let (namespace, name) = key(object);
        format!("{KIND} {namespace}/{name} is ignored because it is malformed: {error}; correct or delete it")
    })
}
