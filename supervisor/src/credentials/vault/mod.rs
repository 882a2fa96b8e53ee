//! HashiCorp's Vault or OpenBao: each credential of each workload has a path of its own, in a store of kind KV version 2.
//!
//! ```text
//! endpoints list names --> one question for each (tenant, workload, name), every `refresh` --> the next request
//!                          no such path, or not for us: no value
//!                          the store is away: the last value, for `max_stale`
//! ```
//! What no endpoint lists is never asked for, and wiped when the last one that listed it has gone. All of this runs on a thread
//! whose memory is wiped as it is freed: what HTTP and TLS leave in their buffers has the values in it.

#[cfg(test)]
mod fake;
mod plan;
mod question;
mod round;
mod session;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nova_daemon::file_watch::{Versions, versions};
use nova_daemon::part::Part;
use nova_daemon::secrets;
use nova_model::Workload;
use nova_proto::ids::{TenantId, WorkloadId};
use tokio::sync::Notify;

use super::{Absent, Credential, Source};
use crate::config::{VaultConfig, VaultLogin};
use crate::endpoint::table::EndpointTable;
use crate::identity::IdentitySource;

pub(super) struct Vault {
    config: VaultConfig,
    now: ArcSwap<State>,
    /// The file of the token has changed.
    changed: Notify,
    /// There is a new state.
    news: Notify,
}

/// What the store has said.
#[derive(Clone, Default)]
struct State {
    known: BTreeMap<Key, Known>,
    /// Why it says nothing now.
    trouble: Option<String>,
}

/// One credential of one workload.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    tenant: TenantId,
    workload: WorkloadId,
    name: String,
}

/// What the store has said of one credential.
#[derive(Clone)]
struct Known {
    value: Option<Arc<Credential>>,
    /// When the store last gave the value, or said that there is none.
    at: Instant,
    /// The store said that there is none that can be used.
    is_missing: bool,
    /// Why there is no value, or not the newest.
    problem: Option<String>,
}

impl Vault {
    /// Nothing is asked before [`Source::follow`].
    pub(super) fn new(config: VaultConfig) -> Self {
        Self { config, now: ArcSwap::default(), changed: Notify::new(), news: Notify::new() }
    }

    /// Puts a new state in force, and tells the log what is new about it.
    fn publish(&self, state: &State) {
        let before = self.problems(&self.now.swap(Arc::new(state.clone())));
        self.news.notify_waiters();
        for problem in self.problems(state).iter().filter(|problem| !before.contains(problem)) {
            tracing::warn!("{problem}");
        }
    }

    fn problems(&self, state: &State) -> Vec<String> {
        let stale = humantime::format_duration(self.config.max_stale);
        let trouble = state.trouble.iter().map(|trouble| {
            format!("[credentials]: no answer of the store: {trouble}; calls whose credential it has never given or has not confirmed for {stale} are refused")
        });
        let of_one = |(key, known): (&Key, &Known)| {
            let Key { tenant, workload, name } = key;
            known.problem.as_ref().map(|problem| format!("credential {name} of {workload}.{tenant}: {problem}"))
        };
        trouble.chain(state.known.iter().filter_map(of_one)).collect()
    }
}

impl State {
    /// Drops what nobody lists any more and values that are too old, and says whether there was any of that.
    fn clean(&mut self, wanted: &BTreeSet<Key>, max_stale: Duration) -> bool {
        let before = self.known.len();
        self.known.retain(|key, _| wanted.contains(key));
        let mut changed = self.known.len() < before;
        for known in self.known.values_mut().filter(|known| known.at.elapsed() >= max_stale) {
            changed |= known.value.take().is_some();
        }
        changed
    }
}

impl Key {
    fn of(workload: &Workload, name: &str) -> Self {
        Self { tenant: workload.tenant.clone(), workload: workload.id.clone(), name: name.to_owned() }
    }

    /// Its path: none of the three can hold a slash or a brace.
    fn path(&self, pattern: &str) -> String {
        let Self { tenant, workload, name } = self;
        let parts = [("{tenant}", tenant.as_str()), ("{workload}", workload.as_str()), ("{name}", name)];
        parts.into_iter().fold(pattern.to_owned(), |path, (part, text)| path.replace(part, text))
    }
}

impl Source for Vault {
    fn get(&self, workload: &Workload, name: &str) -> Result<Arc<Credential>, Absent> {
        let now = self.now.load();
        let known = now.known.get(&Key::of(workload, name)).ok_or(Absent::Stale)?;
        match &known.value {
            Some(credential) if known.at.elapsed() < self.config.max_stale => Ok(Arc::clone(credential)),
            None if known.is_missing => Err(Absent::Missing),
            _ => Err(Absent::Stale),
        }
    }

    fn answered<'a>(&'a self, workload: &'a Workload, names: &'a BTreeSet<String>) -> BoxFuture<'a, ()> {
        let keys: Vec<Key> = names.iter().map(|name| Key::of(workload, name)).collect();
        let answered = async move {
            loop {
                // Made before the look, so that it misses no news.
                let news = self.news.notified();
                let now = self.now.load_full();
                if now.trouble.is_some() || keys.iter().all(|key| now.known.contains_key(key)) {
                    return;
                }
                news.await;
            }
        };
        answered.boxed()
    }

    fn held(&self) -> Vec<Arc<Credential>> {
        self.now.load().known.values().filter_map(|known| known.value.clone()).collect()
    }

    fn follow(
        self: Arc<Self>,
        endpoints: Arc<EndpointTable>,
        identity: Arc<dyn IdentitySource>,
    ) -> BoxFuture<'static, ()> {
        let run = async move {
            loop {
                let (vault, endpoints, identity) = (Arc::clone(&self), Arc::clone(&endpoints), Arc::clone(&identity));
                let work = move || async move { round::follow(&vault, &endpoints, identity).await };
                let Err(error) = secrets::run("credentials", work).await else { return };
                // Told as any other trouble; the next thread goes on with the values of this one.
                self.publish(&State { trouble: Some(error.to_string()), ..State::clone(&self.now.load()) });
                tokio::time::sleep(plan::RETRY.min(self.config.refresh)).await;
            }
        };
        run.boxed()
    }
}

impl Part for Vault {
    fn name(&self) -> String {
        "credential store".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        self.problems(&self.now.load())
    }

    fn files(&self) -> Versions {
        let VaultLogin::Token(path) = &self.config.login else { return Vec::new() };
        versions([path.clone()])
    }

    fn reload(&self) -> Result<(), String> {
        // The file is read where it is used, which also tells what is wrong with it.
        self.changed.notify_one();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;
    use nova_proto::ids::SpiffeId;

    use super::*;

    #[tokio::test]
    async fn an_app_is_not_let_out_before_the_store_has_answered_or_is_known_to_be_away() {
        let (_dir, config) = fake::serve(|_| None);
        let vault = Vault::new(config);
        let workload = Workload {
            id: WorkloadId::new("x").expect("an id"),
            tenant: TenantId::new("t").expect("an id"),
            spiffe_id: SpiffeId::new("spiffe://nova.test/t/t/w/x").expect("an id"),
            labels: Default::default(),
            ports: Vec::new(),
        };
        vault.answered(&workload, &BTreeSet::new()).await;
        let names = BTreeSet::from(["db".to_owned()]);
        let mut answered = vault.answered(&workload, &names);
        assert!(poll!(&mut answered).is_pending());
        let no_value =
            Known { value: None, at: Instant::now(), is_missing: true, problem: Some("there is none".to_owned()) };
        vault.publish(&State { known: [(Key::of(&workload, "db"), no_value)].into(), trouble: None });
        answered.await;
        vault.publish(&State { known: BTreeMap::new(), trouble: Some("away".to_owned()) });
        vault.answered(&workload, &names).await;
    }
}
