//! What one slot has been told, over all its streams, and what is wrong with it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{Endpoint, EndpointKey, EndpointUpdate, Phase, State};

use super::rules::{Ledger, Rule};
use super::whole;
use crate::generation::fixed_field_changed;

/// How long a drain may take when nobody says it, as for a supervisor.
const DRAIN_TIMEOUT_MS: u32 = 10_000;

/// One boot of a pod.
pub(super) type Boot = (String, u64);

/// What an agent is measured by.
#[derive(Debug, Clone, Default)]
pub(super) struct Expected {
    /// Shortest rest of an address that counts.
    pub(super) cooldown: Duration,
    /// The workload of a dedicated supervisor; empty: a shared one.
    pub(super) dedicated: String,
}

/// What supervisors have said, and which of them are connected.
#[derive(Debug, Default)]
pub(super) struct Said {
    pub(super) healthy: BTreeSet<Boot>,
    pub(super) last: BTreeMap<(Boot, u32), Phase>,
    pub(super) connected: BTreeSet<u32>,
}

/// What a supervisor has to answer to.
#[derive(Debug, Default, PartialEq)]
pub(super) struct News {
    pub(super) changed: Vec<Endpoint>,
    pub(super) removed: Vec<EndpointKey>,
}

#[derive(Debug)]
struct Known {
    endpoint: Endpoint,
    draining_since: Option<Duration>,
}

/// The table of one slot.
#[derive(Debug, Default)]
pub(super) struct View {
    /// Of this stream.
    revision: Option<u64>,
    epoch: u64,
    live_slots: u32,
    pods: BTreeMap<String, Known>,
    /// The last boot of each pod, and its token.
    boots: BTreeMap<String, (u64, Vec<u8>)>,
    /// Whose each free address was, and since when it is free.
    resting: BTreeMap<String, (String, Duration)>,
}

/// What an update is judged with.
pub(super) struct Scene<'a> {
    pub(super) at: Duration,
    pub(super) expected: &'a Expected,
    pub(super) said: &'a Said,
    pub(super) ledger: &'a mut Ledger,
}

impl View {
    /// Another stream has begun.
    pub(super) fn begin(&mut self) {
        self.revision = None;
    }

    pub(super) fn live_slots(&self) -> Option<u32> {
        self.revision.map(|_| self.live_slots)
    }

    pub(super) fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.pods.values().map(|known| &known.endpoint)
    }

    /// Takes an update, and says what is new in it.
    pub(super) fn told(&mut self, update: &EndpointUpdate, scene: &mut Scene<'_>) -> News {
        let EndpointUpdate { op, revision, epoch, live_slots } = update;
        let live_slots = (*live_slots).max(1);
        match self.revision {
            None => {
                let is_snapshot = matches!(op, Some(Op::Snapshot(_)));
                scene
                    .ledger
                    .judge(Rule::SnapshotFirst, (!is_snapshot).then(|| format!("revision {revision} came first")));
            }
            Some(last) => {
                let breach = (*revision <= last).then(|| format!("revision {revision} followed {last}"));
                scene.ledger.judge(Rule::RevisionsGrow, breach);
            }
        }
        let breach = (*epoch < self.epoch).then(|| format!("epoch {epoch} followed {}", self.epoch));
        scene.ledger.judge(Rule::EpochStays, breach);
        if *epoch > self.epoch {
            // Generations count anew.
            self.boots.clear();
        }
        let mut news = News::default();
        match op {
            Some(Op::Snapshot(snapshot)) => {
                let is_same_table = self.epoch == *epoch;
                if self.revision.is_none() {
                    self.first_snapshot(&snapshot.endpoints, is_same_table, scene);
                    // A supervisor that has just connected answers for all of them.
                    news.changed = snapshot.endpoints.clone();
                } else {
                    self.snapshot(&snapshot.endpoints, scene, &mut news);
                    let is_same = is_same_table && self.live_slots == live_slots && news == News::default();
                    let breach = is_same.then(|| "a snapshot came again with nothing new in it".to_owned());
                    scene.ledger.judge(Rule::NothingTwice, breach);
                }
            }
            Some(Op::Upsert(endpoint)) => {
                let is_known = self.pods.get(&endpoint.pod_uid).is_some_and(|known| known.endpoint == *endpoint);
                let breach = is_known.then(|| format!("{} came again as it was", shown(endpoint)));
                scene.ledger.judge(Rule::NothingTwice, breach);
                self.endpoint(endpoint, false, scene, &mut news);
            }
            Some(Op::Remove(key)) => self.remove(key, scene, &mut news),
            None => scene.ledger.judge(Rule::WholeEndpoints, Some(format!("revision {revision} holds no operation"))),
        }
        (self.revision, self.epoch, self.live_slots) = (Some(*revision), (*epoch).max(self.epoch), live_slots);
        news
    }

    /// What went while nobody looked is not judged.
    fn first_snapshot(&mut self, endpoints: &[Endpoint], is_same_table: bool, scene: &mut Scene<'_>) {
        let before = std::mem::take(&mut self.pods);
        for endpoint in endpoints {
            if let Some(known) = before.get(&endpoint.pod_uid).filter(|_| is_same_table) {
                scene.ledger.judge(Rule::UntouchedByReconnect, touched(&known.endpoint, endpoint));
            }
            self.endpoint(endpoint, true, scene, &mut News::default());
        }
    }

    fn snapshot(&mut self, endpoints: &[Endpoint], scene: &mut Scene<'_>, news: &mut News) {
        let missing: Vec<EndpointKey> = self
            .endpoints()
            .filter(|known| !endpoints.iter().any(|endpoint| endpoint.pod_uid == known.pod_uid))
            .map(|known| EndpointKey { pod_uid: known.pod_uid.clone(), generation: known.generation })
            .collect();
        for key in missing {
            self.remove(&key, scene, news);
        }
        for endpoint in endpoints {
            self.endpoint(endpoint, false, scene, news);
        }
    }

    /// `is_first`: of a stream; what happened before it is not to be seen.
    fn endpoint(&mut self, endpoint: &Endpoint, is_first: bool, scene: &mut Scene<'_>, news: &mut News) {
        let known = self.pods.get(&endpoint.pod_uid);
        if known.is_some_and(|known| known.endpoint == *endpoint) {
            return;
        }
        let mistakes = whole::mistakes(endpoint);
        let breach = (!mistakes.is_empty()).then(|| format!("{}: {mistakes}", shown(endpoint)));
        scene.ledger.judge(Rule::WholeEndpoints, breach);
        let own = if endpoint.isolation == "dedicated" { endpoint.workload_id.as_str() } else { "" };
        let is_foreign = own != scene.expected.dedicated;
        let breach = is_foreign.then(|| format!("{} is {}", shown(endpoint), endpoint.isolation));
        scene.ledger.judge(Rule::OwnEndpoints, breach);
        let same_boot = known.filter(|known| known.endpoint.generation == endpoint.generation);
        if let Some(known) = same_boot {
            judge_change(&known.endpoint, endpoint, scene.ledger);
        }
        let was_ready = same_boot.is_some_and(|known| known.endpoint.state() == State::Ready);
        if endpoint.state() == State::Ready && !was_ready && !is_first {
            let is_healthy = scene.said.healthy.contains(&boot_of(endpoint));
            let breach = (!is_healthy).then(|| format!("{} became READY before any HEALTHY", shown(endpoint)));
            scene.ledger.judge(Rule::ReadyAfterHealthy, breach);
        }
        let begin = if is_first { Duration::ZERO } else { scene.at };
        let since = same_boot.and_then(|known| known.draining_since).unwrap_or(begin);
        let draining_since = (endpoint.state() == State::Draining).then_some(since);
        self.judge_boot(endpoint, scene.ledger);
        self.judge_address(endpoint, scene);
        self.pods.insert(endpoint.pod_uid.clone(), Known { endpoint: endpoint.clone(), draining_since });
        news.changed.push(endpoint.clone());
    }

    fn judge_boot(&mut self, endpoint: &Endpoint, ledger: &mut Ledger) {
        let Endpoint { pod_uid, generation, boot_token, .. } = endpoint;
        if let Some((last, token)) = self.boots.get(pod_uid).filter(|(last, _)| last != generation) {
            let breach = (generation < last).then(|| format!("{} followed generation {last}", shown(endpoint)));
            ledger.judge(Rule::GenerationsGrow, breach);
            // An app without a guest has none.
            if !boot_token.is_empty() {
                let breach =
                    (token == boot_token).then(|| format!("{} has the token of generation {last}", shown(endpoint)));
                ledger.judge(Rule::FreshTokens, breach);
            }
        }
        self.boots.insert(pod_uid.clone(), (*generation, boot_token.clone()));
    }

    fn judge_address(&mut self, endpoint: &Endpoint, scene: &mut Scene<'_>) {
        for ip in ips(endpoint) {
            let mut others = self.endpoints().filter(|other| other.pod_uid != endpoint.pod_uid);
            if let Some(owner) = others.find(|other| ips(other).any(|taken| taken == ip)) {
                let breach = format!("{} has {ip}, which {} still has", shown(endpoint), shown(owner));
                scene.ledger.judge(Rule::AddressRests, Some(breach));
            }
            let Some((last, since)) = self.resting.get(ip).filter(|(last, _)| *last != endpoint.pod_uid) else {
                continue;
            };
            let rest = scene.at.saturating_sub(*since);
            let breach = (rest < scene.expected.cooldown)
                .then(|| format!("{} has {ip}, {} ms after {last}", shown(endpoint), rest.as_millis()));
            scene.ledger.judge(Rule::AddressRests, breach);
        }
        self.resting.retain(|ip, _| !ips(endpoint).any(|taken| taken == ip));
    }

    fn remove(&mut self, key: &EndpointKey, scene: &mut Scene<'_>, news: &mut News) {
        news.removed.push(key.clone());
        let shown = format!("{} (generation {})", key.pod_uid, key.generation);
        let Some(known) = self.pods.get(&key.pod_uid) else {
            return scene.ledger.judge(Rule::NothingTwice, Some(format!("{shown} was removed and is not there")));
        };
        if known.endpoint.generation != key.generation {
            let there = known.endpoint.generation;
            let breach = format!("{shown} was removed while generation {there} is there, which stays then");
            return scene.ledger.judge(Rule::DrainingFirst, Some(breach));
        }
        let breach = known.draining_since.is_none().then(|| format!("{shown} was removed without DRAINING"));
        scene.ledger.judge(Rule::DrainingFirst, breach);
        if let Some(since) = known.draining_since {
            let longest = known.endpoint.drain_timeout_ms.unwrap_or(DRAIN_TIMEOUT_MS);
            let took = scene.at.saturating_sub(since);
            // Half of it: on a busy machine we may have heard of the drain late.
            let is_over = took >= Duration::from_millis(longest.into()) / 2;
            let is_done = is_over || scene.said.is_drained(&(key.pod_uid.clone(), key.generation));
            let breach = (!is_done).then(|| format!("{shown} was removed {} ms after DRAINING", took.as_millis()));
            scene.ledger.judge(Rule::RemovedWhenDrained, breach);
        }
        let freed = ips(&known.endpoint).map(|ip| (ip.to_owned(), (key.pod_uid.clone(), scene.at)));
        self.resting.extend(freed.collect::<Vec<_>>());
        self.pods.remove(&key.pod_uid);
    }
}

impl Said {
    /// Whether every connected supervisor holds nothing of it any more.
    fn is_drained(&self, boot: &Boot) -> bool {
        self.connected.iter().all(|slot| self.last.get(&(boot.clone(), *slot)) == Some(&Phase::Drained))
    }
}

/// Judges what changes within one boot.
fn judge_change(before: &Endpoint, now: &Endpoint, ledger: &mut Ledger) {
    let names = [before.state().as_str_name(), now.state().as_str_name()];
    let breach =
        (now.state() < before.state()).then(|| format!("{} went from {} to {}", shown(now), names[0], names[1]));
    ledger.judge(Rule::StateGoesForward, breach);
    let field = fixed_field_changed(before, now);
    ledger.judge(Rule::FixedInGeneration, field.map(|field| format!("{} has another {field}", shown(now))));
}

/// What a reconnect has changed.
fn touched(before: &Endpoint, now: &Endpoint) -> Option<String> {
    let what = if before.generation != now.generation {
        format!("was restarted: it had generation {}", before.generation)
    } else if before.boot_token != now.boot_token {
        "has another token".to_owned()
    } else if now.state() < before.state() {
        format!("went back to {}", now.state().as_str_name())
    } else {
        return None;
    };
    Some(format!("{} {what}", shown(now)))
}

fn boot_of(endpoint: &Endpoint) -> Boot {
    (endpoint.pod_uid.clone(), endpoint.generation)
}

fn ips(endpoint: &Endpoint) -> impl Iterator<Item = &str> {
    std::iter::once(&endpoint.workload_ip).chain(&endpoint.additional_ips).map(String::as_str)
}

fn shown(endpoint: &Endpoint) -> String {
    format!("{} (generation {})", endpoint.pod_uid, endpoint.generation)
}
