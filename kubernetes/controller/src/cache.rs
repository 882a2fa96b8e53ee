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
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

/// Duration of one watch request in seconds, which bounds the time that a dead connection goes unnoticed.
const WATCH_TIMEOUT: u32 = 60;

/// A snapshot of objects by namespace and name. The namespace of a cluster-scoped object is empty.
pub(crate) type Objects<T> = Arc<BTreeMap<Key, Arc<T>>>;
type Key = (String, String);

/// The tasks that keep caches current. They stop when this is dropped.
#[derive(Default)]
pub(crate) struct Watches {
    tasks: JoinSet<Infallible>,
    changed: Arc<Notify>,
}

/// The objects of one kind.
pub(crate) struct Cache<T> {
    objects: watch::Sender<Option<Objects<T>>>,
    relist: Arc<Notify>,
}

/// The task of one [`Cache`].
struct Reflector<K, T> {
    cache: Cache<T>,
    changed: Arc<Notify>,
    trim: fn(K) -> Option<T>,
}

impl Watches {
    /// Starts a watch. `trim` returns the part of an object to keep, or `None` to ignore it.
    pub(crate) fn add<K, T>(
        &mut self,
        api: Api<Guarded<K>>,
        config: watcher::Config,
        trim: fn(K) -> Option<T>,
    ) -> Cache<T>
    where
        K: Resource<DynamicType = ()> + Clone + std::fmt::Debug + DeserializeOwned + Send + 'static,
        T: PartialEq + Send + Sync + 'static,
    {
        let (objects, relist) = (watch::Sender::new(None), Arc::default());
        let cache = Cache { objects: objects.clone(), relist: Arc::clone(&relist) };
        self.tasks.spawn(Reflector { cache, changed: self.changed(), trim }.run(api, config.timeout(WATCH_TIMEOUT)));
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

    /// Makes the cache unsynced until it has listed the objects again.
    pub(crate) fn invalidate(&self) {
        self.relist.notify_one();
        self.objects.send_replace(None);
    }
}

impl<K, T> Reflector<K, T>
where
    K: Resource<DynamicType = ()> + Clone + std::fmt::Debug + DeserializeOwned + Send + 'static,
    T: PartialEq,
{
    async fn run(self, api: Api<Guarded<K>>, config: watcher::Config) -> Infallible {
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(3));
        loop {
            let result = tokio::select! {
                biased;
                () = self.cache.relist.notified() => Ok(()),
                result = self.follow(api.clone(), config.clone()) => result,
            };
            self.cache.objects.send_replace(None);
            match result {
                Ok(()) => continue,
                Err(error) => tracing::warn!("failed to watch {}, so nothing is published: {error}", K::plural(&())),
            }
            backoff.wait().await;
        }
    }

    async fn follow(&self, api: Api<Guarded<K>>, config: watcher::Config) -> watcher::Result<()> {
        let (mut events, mut listed) = (pin!(watcher::watcher(api, config)), BTreeMap::new());
        while let Some(event) = events.next().await {
            match event? {
                Event::Init => listed.clear(),
                Event::InitApply(object) => {
                    let key = key(&object);
                    listed.extend(self.decode(&key, object).map(|value| (key, Arc::new(value))));
                }
                Event::InitDone => {
                    self.cache.objects.send_replace(Some(Arc::new(std::mem::take(&mut listed))));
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

    fn decode(&self, (namespace, name): &Key, object: Guarded<K>) -> Option<T> {
        let warn = |error| tracing::warn!(namespace, name, "ignoring a malformed {}: {error}", K::kind(&()));
        (self.trim)(object.decode().map_err(warn).ok()?)
    }

    fn set(&self, value: Option<T>, key: Key) {
        self.cache.objects.send_modify(|objects| {
            let is_stale = |objects: &&mut Objects<T>| objects.get(&key).map(Arc::as_ref) != value.as_ref();
            let Some(objects) = objects.as_mut().filter(is_stale).map(Arc::make_mut) else { return };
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

fn key(object: &impl ResourceExt) -> Key {
    (object.namespace().unwrap_or_default(), object.name_any())
}
