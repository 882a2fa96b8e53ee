//! Local copies of API objects, trimmed to the fields that the controller needs.
//!
//! Unlike kube's reflectors, a cache reports only changes to those fields, and is unsynced from a watch error until its
//! next complete list. A stale cache could publish a rule that has been revoked.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Resource, ResourceExt};
use nova_daemon::backoff::Backoff;
use nova_kube_api::guard::Guarded;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;

/// Duration of one watch request in seconds, which bounds the time that a dead connection goes unnoticed.
const WATCH_TIMEOUT: u32 = 60;

/// A snapshot of objects by namespace and name. The namespace of a cluster-scoped object is empty.
pub(crate) type Objects<T> = Arc<BTreeMap<Key, Arc<T>>>;
type Key = (String, String);
/// Acknowledged once the cache is unsynced, before the new list starts.
type RelistRequest = oneshot::Sender<()>;

/// The tasks that keep caches current. They stop when this is dropped.
#[derive(Default)]
pub(crate) struct Watches {
    tasks: JoinSet<Infallible>,
    changed: Arc<Notify>,
}

/// The objects of one kind.
pub(crate) struct Cache<T> {
    objects: watch::Receiver<Option<Objects<T>>>,
    relist: mpsc::UnboundedSender<RelistRequest>,
}

/// The task of one [`Cache`]. It is the only writer, since a list must not race with its own invalidation.
struct Reflector<K, T> {
    objects: watch::Sender<Option<Objects<T>>>,
    changed: Arc<Notify>,
    trim: Box<dyn Fn(K) -> Option<T> + Send + Sync>,
}

impl Watches {
    /// Starts a watch. `trim` returns the part of an object to keep, or `None` to ignore it.
    pub(crate) fn add<K, T>(
        &mut self,
        api: Api<Guarded<K>>,
        config: watcher::Config,
        trim: impl Fn(K) -> Option<T> + Send + Sync + 'static,
    ) -> Cache<T>
    where
        K: Resource<DynamicType = ()> + Clone + std::fmt::Debug + DeserializeOwned + Send + 'static,
        T: PartialEq + Send + Sync + 'static,
    {
        let (objects_tx, objects) = watch::channel(None);
        let (relist, relist_rx) = mpsc::unbounded_channel();
        let reflector = Reflector { objects: objects_tx, changed: self.changed(), trim: Box::new(trim) };
        self.tasks.spawn(reflector.run(api, config.timeout(WATCH_TIMEOUT), relist_rx));
        Cache { objects, relist }
    }

    /// Returns the signal that triggers a reconciliation.
    pub(crate) fn changed(&self) -> Arc<Notify> {
        Arc::clone(&self.changed)
    }
}

impl<T> Cache<T> {
    /// Returns the objects, or `None` while the cache is unsynced.
    pub(crate) fn get(&self) -> Option<Objects<T>> {
        self.objects.borrow().clone()
    }

    /// Discards the objects. Once this returns, the cache is unsynced or holds a list that started after the call.
    pub(crate) async fn invalidate(&self) {
        let (request, acknowledged) = oneshot::channel();
        // Both fail only after the watches have stopped.
        let _ = self.relist.send(request);
        let _ = acknowledged.await;
    }
}

impl<T> Clone for Cache<T> {
    fn clone(&self) -> Self {
        Self { objects: self.objects.clone(), relist: self.relist.clone() }
    }
}

impl<K, T> Reflector<K, T>
where
    K: Resource<DynamicType = ()> + Clone + std::fmt::Debug + DeserializeOwned + Send + 'static,
    T: PartialEq,
{
    async fn run(
        self,
        api: Api<Guarded<K>>,
        config: watcher::Config,
        mut relist: mpsc::UnboundedReceiver<RelistRequest>,
    ) -> Infallible {
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(3));
        loop {
            let result = tokio::select! {
                biased;
                Some(request) = relist.recv() => Ok(Some(request)),
                result = self.follow(api.clone(), config.clone()) => result.map(|()| None),
            };

            self.objects.send_replace(None);
            match result {
                Ok(Some(request)) => _ = request.send(()),
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!("failed to watch {}, so nothing is published: {error}", K::plural(&()));
                    backoff.wait().await;
                }
            }
        }
    }

    async fn follow(&self, api: Api<Guarded<K>>, config: watcher::Config) -> watcher::Result<()> {
        let mut events = pin!(watcher::watcher(api, config));
        let mut listed = BTreeMap::new();
        while let Some(event) = events.next().await {
            match event? {
                Event::Init => listed.clear(),
                Event::InitApply(object) => {
                    let key = key(&object);
                    if let Some(value) = self.decode(&key, object) {
                        listed.insert(key, Arc::new(value));
                    }
                }
                Event::InitDone => {
                    self.objects.send_replace(Some(Arc::new(std::mem::take(&mut listed))));
                    self.changed.notify_one();
                }
                Event::Apply(object) => {
                    let key = key(&object);
                    self.set(self.decode(&key, object), key);
                }
                Event::Delete(object) => self.set(None, key(&object)),
            }
        }

        Ok(())
    }

    fn decode(&self, key: &Key, object: Guarded<K>) -> Option<T> {
        match object.decode() {
            Ok(object) => (self.trim)(object),
            Err(error) => {
                let (namespace, name) = key;
                tracing::warn!(namespace, name, "ignoring a malformed {}: {error}", K::kind(&()));
                None
            }
        }
    }

    fn set(&self, value: Option<T>, key: Key) {
        self.objects.send_modify(|objects| {
            let Some(objects) = objects else { return };
            if objects.get(&key).map(Arc::as_ref) == value.as_ref() {
                return;
            }

            let objects = Arc::make_mut(objects);
            match value {
                Some(value) => objects.insert(key, Arc::new(value)),
                None => objects.remove(&key),
            };
            self.changed.notify_one();
        });
    }
}

/// Returns the objects of one namespace, in the order of their names.
pub(crate) fn in_namespace<'a, T>(objects: &'a Objects<T>, namespace: &'a str) -> impl Iterator<Item = &'a Arc<T>> {
    let rest = objects.range((namespace.to_owned(), String::new())..);
    rest.take_while(move |((own, _), _)| own == namespace).map(|(_, object)| object)
}

/// Looks up a cluster-scoped object.
pub(crate) fn by_name<'a, T>(objects: &'a Objects<T>, name: &str) -> Option<&'a T> {
    objects.get(&(String::new(), name.to_owned())).map(Arc::as_ref)
}

/// Returns the keys of the objects that were added, replaced or removed between two snapshots.
pub(crate) fn changed_keys<'a, T>(old: &'a Objects<T>, new: &'a Objects<T>) -> Vec<&'a Key> {
    if Arc::ptr_eq(old, new) {
        return Vec::new();
    }

    let mut changed = Vec::new();
    let mut old = old.iter().peekable();
    for (key, object) in new.iter() {
        while let Some((removed, _)) = old.next_if(|(other, _)| *other < key) {
            changed.push(removed);
        }

        let previous = old.next_if(|(other, _)| *other == key);
        if !previous.is_some_and(|(_, previous)| Arc::ptr_eq(previous, object)) {
            changed.push(key);
        }
    }

    changed.extend(old.map(|(removed, _)| removed));
    changed
}

fn key(object: &impl ResourceExt) -> Key {
    (object.namespace().unwrap_or_default(), object.name_any())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use http::{Request, Response};
    use k8s_openapi::api::core::v1::Namespace;
    use kube::Client;
    use kube::client::Body;
    use serde_json::json;
    use tokio::time::timeout;

    use super::*;

    /// An in-memory API server, because a real one rarely lists between two statements of another thread.
    fn client(version: Arc<AtomicU32>) -> Client {
        let service = tower::service_fn(move |request: Request<Body>| {
            let metadata = json!({"name": "shop", "resourceVersion": version.load(Ordering::SeqCst).to_string()});
            async move {
                if request.uri().query().is_some_and(|query| query.contains("watch=true")) {
                    std::future::pending::<()>().await;
                }
                let list = json!({"metadata": {"resourceVersion": "1"}, "items": [{"metadata": metadata}]});
                Ok::<_, Infallible>(Response::new(Body::from(list.to_string().into_bytes())))
            }
        });
        Client::new(service, "default")
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn invalidated_cache_syncs_with_a_new_list() {
        let version = Arc::<AtomicU32>::default();
        let mut watches = Watches::default();

        let api = Api::<Guarded<Namespace>>::all(client(Arc::clone(&version)));
        let cache = watches.add(api, watcher::Config::default(), |namespace| namespace.resource_version());
        for round in 1..=5000 {
            version.store(round, Ordering::SeqCst);
            cache.invalidate().await;

            let objects = loop {
                if let Some(objects) = cache.get() {
                    break objects;
                }
                let changed = timeout(Duration::from_secs(30), watches.changed.notified()).await;
                assert!(changed.is_ok(), "the cache stayed unsynced in round {round}");
            };
            assert_eq!(by_name(&objects, "shop"), Some(&round.to_string()));
        }
    }
}
