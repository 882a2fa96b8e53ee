//! Follows the policies of a cluster: a list, and then its changes for as long as the API server tells them.
//!
//! ```text
//! list --> watch --ended as agreed--> watch --> ...
//!   ^        '--anything else--> pause --.
//!   '------------------------------------'
//! ```
//!
//! While the API server cannot be asked, what it said last counts. A cluster that does not know the resource has no policies.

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

/// Pause before the API server is asked again, at first and at most.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// Why policies are not followed at the moment.
#[derive(Debug, Error)]
enum WatchError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(
        "the cluster does not know EndpointPolicy, so no service has one; apply the resource's definition if some should"
    )]
    NoResource,
    #[error("the API server's answer cannot be read: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("the API server has ended the watch: {0}")]
    Ended(String),
    #[error("what counts cannot be published: {0}")]
    Publish(io::Error),
}

/// Namespace and name of a policy.
type Key = (String, String);

/// Follows the policies of one cluster.
pub struct PolicyWatcher<P> {
    api: ApiClient,
    publish: P,
    /// By namespace and name; or why one cannot be read.
    policies: BTreeMap<Key, Result<EndpointPolicy, String>>,
    /// What the API server has told us; none: ask for all of it.
    version: Option<String>,
    published: Option<PolicyTable>,
    /// What was logged, so that it is logged once.
    warnings: BTreeSet<String>,
    last_error: Option<String>,
}

/// Objects are read one by one, so that what somebody has written into one policy hides no other.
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
    /// `publish` gets what counts: once at the beginning, and then whenever it has changed. If it fails it is called again.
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

    /// Follows for ever.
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

    /// One watch, after a list if that is needed.
    async fn watch_once(&mut self) -> Result<(), WatchError> {
        if self.version.is_none() {
            self.list().await?;
        }
        let version = self.version.as_deref().unwrap_or_default();
        let query =
            format!("watch=1&allowWatchBookmarks=true&timeoutSeconds={WATCH_SECONDS}&resourceVersion={version}");
        let mut events = self.api.get(&format!("{}?{query}", resource_path())).await?;
        if self.last_error.take().is_some() {
            tracing::info!("{KIND} objects are followed again");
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

/// What the metadata of an object says.
fn metadata_field(object: &Value, field: &str) -> String {
    object["metadata"][field].as_str().unwrap_or_default().to_owned()
}

/// A policy, or what to tell of one that is not written as policies are.
fn parse_policy(object: &Value) -> Result<EndpointPolicy, String> {
    EndpointPolicy::deserialize(object).map_err(|error| {
        let (namespace, name) = key(object);
        format!("{KIND} {namespace}/{name} does not count, since it cannot be read: {error}; correct or delete it")
    })
}
