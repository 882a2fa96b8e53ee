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

use crate::api::{Api, ApiError, WATCH_SECONDS};
use crate::meta::Metadata;
use crate::policy::{EndpointPolicy, GROUP, KIND, PLURAL, VERSION};
use crate::table::Table;

/// Pause before the API server is asked again, at first and at most.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// Why policies are not followed at the moment.
#[derive(Debug, Error)]
enum Trouble {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(
        "the cluster does not know EndpointPolicy, so no service has one; apply the resource's definition if some should"
    )]
    NoResource,
    #[error("the API server's answer cannot be read: {0}")]
    Unreadable(#[from] serde_json::Error),
    #[error("the API server has ended the watch: {0}")]
    Ended(String),
    #[error("what counts cannot be published: {0}")]
    Unpublished(io::Error),
}

/// Namespace and name of a policy.
type Key = (String, String);

/// Follows the policies of one cluster.
pub struct Follower<P> {
    api: Api,
    publish: P,
    /// By namespace and name; or why one cannot be read.
    policies: BTreeMap<Key, Result<EndpointPolicy, String>>,
    /// What the API server has told us; none: ask for all of it.
    version: Option<String>,
    published: Option<Table>,
    /// What was logged, so that it is logged once.
    problems: BTreeSet<String>,
    trouble: Option<String>,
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

impl<P: FnMut(&Table) -> io::Result<()>> Follower<P> {
    /// `publish` gets what counts: once at the beginning, and then whenever it has changed. If it fails it is called again.
    pub fn new(api: Api, publish: P) -> Self {
        Self {
            api,
            publish,
            policies: BTreeMap::new(),
            version: None,
            published: None,
            problems: BTreeSet::new(),
            trouble: None,
        }
    }

    /// Follows for ever.
    pub async fn run(mut self) -> Infallible {
        let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
        loop {
            if let Err(trouble) = self.round().await {
                self.version = None;
                let trouble = trouble.to_string();
                if self.trouble.as_ref() != Some(&trouble) {
                    tracing::warn!("{trouble}");
                    self.trouble = Some(trouble);
                }
            }
            backoff.pause().await;
        }
    }

    /// One watch, after a list if that is needed.
    async fn round(&mut self) -> Result<(), Trouble> {
        if self.version.is_none() {
            self.list().await?;
        }
        let version = self.version.as_deref().unwrap_or_default();
        let query =
            format!("watch=1&allowWatchBookmarks=true&timeoutSeconds={WATCH_SECONDS}&resourceVersion={version}");
        let mut events = self.api.get(&format!("{}?{query}", path())).await?;
        if self.trouble.take().is_some() {
            tracing::info!("{KIND} objects are followed again");
        }
        while let Some(line) = events.line().await? {
            self.take(serde_json::from_slice(&line)?)?;
        }
        Ok(())
    }

    async fn list(&mut self) -> Result<(), Trouble> {
        let answer = self.api.get(&path()).await;
        if matches!(answer, Err(ApiError::Absent)) {
            self.policies.clear();
            self.publish()?;
            return Err(Trouble::NoResource);
        }
        let List { metadata, items } = serde_json::from_slice(&answer?.whole().await?)?;
        self.policies = items.iter().map(|object| (key(object), read(object))).collect();
        self.version = Some(metadata.resource_version);
        self.publish()
    }

    fn take(&mut self, Event { kind, object }: Event) -> Result<(), Trouble> {
        match kind.as_str() {
            "ADDED" | "MODIFIED" => {
                self.policies.insert(key(&object), read(&object));
            }
            "DELETED" => {
                self.policies.remove(&key(&object));
            }
            "BOOKMARK" => {}
            _ => return Err(Trouble::Ended(object["message"].as_str().unwrap_or(&kind).to_owned())),
        }
        self.version = Some(said(&object, "resourceVersion"));
        self.publish()
    }

    fn publish(&mut self) -> Result<(), Trouble> {
        let (table, mut problems) = Table::new(self.policies.values().flatten());
        problems.extend(self.policies.values().filter_map(|policy| policy.as_ref().err().cloned()));
        for problem in problems.difference(&self.problems) {
            tracing::warn!("{problem}");
        }
        self.problems = problems;
        if self.published.as_ref() != Some(&table) {
            (self.publish)(&table).map_err(Trouble::Unpublished)?;
            self.published = Some(table);
        }
        Ok(())
    }
}

fn path() -> String {
    format!("/apis/{GROUP}/{VERSION}/{PLURAL}")
}

fn key(object: &Value) -> Key {
    (said(object, "namespace"), said(object, "name"))
}

/// What the metadata of an object says.
fn said(object: &Value, field: &str) -> String {
    object["metadata"][field].as_str().unwrap_or_default().to_owned()
}

/// A policy, or what to tell of one that is not written as policies are.
fn read(object: &Value) -> Result<EndpointPolicy, String> {
    EndpointPolicy::deserialize(object).map_err(|error| {
        let (namespace, name) = key(object);
        format!("{KIND} {namespace}/{name} does not count, since it cannot be read: {error}; correct or delete it")
    })
}
