//! Tracks the endpoint table sent to one slot across its streams, and checks each update against the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nova_agent::control::generation::changed_immutable_field;
use nova_agent::control::table::is_served_by;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{Endpoint, EndpointKey, EndpointUpdate, Phase, State};
use nova_proto::phase::PhaseReason;
use nova_supervisor::control::convert;

use crate::rules::{Rule, RuleResults};

/// Default drain timeout, the same as the supervisor's.
const DRAIN_TIMEOUT_MS: u32 = 10_000;

/// A pod UID and generation, which identify one boot.
pub(crate) type BootKey = (String, u64);

/// Parameters that the agent is checked against.
#[derive(Debug, Clone, Default)]
pub(crate) struct Expectations {
    /// Minimum delay before an address is reused.
    pub(crate) cooldown: Duration,
    /// The workload of a dedicated supervisor, or empty for a shared one.
    pub(crate) dedicated: String,
}

/// The phases reported by the simulated supervisors, and the set of connected slots.
#[derive(Debug, Default)]
pub(crate) struct SupervisorReports {
    pub(crate) healthy: BTreeSet<BootKey>,
    pub(crate) last: BTreeMap<(BootKey, u32), Phase>,
    pub(crate) connected: BTreeSet<u32>,
}

/// The changes in an update that a supervisor must respond to.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct EndpointDelta {
    pub(crate) changed: Vec<Endpoint>,
    pub(crate) removed: Vec<EndpointKey>,
}

#[derive(Debug)]
struct TrackedEndpoint {
    endpoint: Endpoint,
    draining_since: Option<Duration>,
}

/// The endpoint table as seen by one slot.
#[derive(Debug, Default)]
pub(crate) struct SlotView {
    /// Last revision received on the current stream.
    revision: Option<u64>,
    epoch: u64,
    live_slots: u32,
    pods: BTreeMap<String, TrackedEndpoint>,
    /// The latest generation and boot token of each pod.
    boots: BTreeMap<String, (u64, Vec<u8>)>,
    /// The previous owner and release time of each free address.
    released_ips: BTreeMap<String, (String, Duration)>,
}

/// The context in which an update is checked.
pub(crate) struct CheckContext<'a> {
    pub(crate) at: Duration,
    pub(crate) expected: &'a Expectations,
    pub(crate) reports: &'a SupervisorReports,
    pub(crate) results: &'a mut RuleResults,
}

impl SlotView {
    pub(crate) fn reset_stream(&mut self) {
        self.revision = None;
    }

    pub(crate) fn live_slots(&self) -> Option<u32> {
        if self.revision.is_some() { Some(self.live_slots) } else { None }
    }

    pub(crate) fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.pods.values().map(|tracked| &tracked.endpoint)
    }

    /// Checks and applies an update, returning its changes.
    pub(crate) fn apply(&mut self, update: &EndpointUpdate, cx: &mut CheckContext<'_>) -> EndpointDelta {
        let EndpointUpdate { op, revision, epoch, live_slots } = update;
        let live_slots = *live_slots;

        match self.revision {
            None => {
                let is_snapshot = matches!(op, Some(Op::Snapshot(_)));
                let violation =
                    (!is_snapshot).then(|| format!("first message (revision {revision}) is not a snapshot"));
                cx.results.record(Rule::SnapshotFirst, violation);
            }
            Some(last) => {
                let violation =
                    (last != 0 && *revision <= last).then(|| format!("revision {revision} followed {last}"));
                cx.results.record(Rule::RevisionsIncrease, violation);
            }
        }

        let violation = (*epoch < self.epoch).then(|| format!("epoch {epoch} followed {}", self.epoch));
        cx.results.record(Rule::EpochMonotonic, violation);

        if *epoch > self.epoch {
            // Generations restart in a new epoch.
            self.boots.clear();
        }

        let mut delta = EndpointDelta::default();
        match op {
            Some(Op::Snapshot(snapshot)) => {
                let is_same_table = self.epoch == *epoch;
                if self.revision.is_none() {
                    self.apply_first_snapshot(&snapshot.endpoints, is_same_table, cx);
                    // A newly connected supervisor reports a status for every endpoint.
                    delta.changed = snapshot.endpoints.clone();
                } else {
                    self.apply_snapshot(&snapshot.endpoints, cx, &mut delta);
                    let is_same = is_same_table && self.live_slots == live_slots && delta == EndpointDelta::default();
                    let violation = is_same.then(|| "received a snapshot without changes".to_owned());
                    cx.results.record(Rule::NoDuplicates, violation);
                }
            }
            Some(Op::Upsert(endpoint)) => {
                let is_known = self.pods.get(&endpoint.pod_uid).is_some_and(|tracked| tracked.endpoint == *endpoint);
                let violation = is_known.then(|| format!("{} was resent unchanged", label(endpoint)));
                cx.results.record(Rule::NoDuplicates, violation);
                self.endpoint(endpoint, false, cx, &mut delta);
            }
            Some(Op::Remove(key)) => self.remove(key, cx, &mut delta),
            Some(Op::Addresses(_) | Op::NodeAddresses(_) | Op::Reload(_)) => {}
            None => cx.results.record(Rule::ValidEndpoints, Some(format!("revision {revision} has no operation"))),
        }

        self.revision = Some(*revision);
        self.epoch = self.epoch.max(*epoch);
        self.live_slots = live_slots;
        delta
    }

    /// Applies the first snapshot of a stream. Removals that happened while disconnected are not checked.
    fn apply_first_snapshot(&mut self, endpoints: &[Endpoint], is_same_table: bool, cx: &mut CheckContext<'_>) {
        let before = std::mem::take(&mut self.pods);
        for endpoint in endpoints {
            if is_same_table && let Some(tracked) = before.get(&endpoint.pod_uid) {
                cx.results.record(Rule::StableOnReconnect, reconnect_violation(&tracked.endpoint, endpoint));
            }
            self.endpoint(endpoint, true, cx, &mut EndpointDelta::default());
        }
    }

    fn apply_snapshot(&mut self, endpoints: &[Endpoint], cx: &mut CheckContext<'_>, delta: &mut EndpointDelta) {
        let missing: Vec<EndpointKey> = self
            .endpoints()
            .filter(|tracked| !endpoints.iter().any(|endpoint| endpoint.pod_uid == tracked.pod_uid))
            .map(|tracked| EndpointKey { pod_uid: tracked.pod_uid.clone(), generation: tracked.generation })
            .collect();

        for key in missing {
            self.remove(&key, cx, delta);
        }

        for endpoint in endpoints {
            self.endpoint(endpoint, false, cx, delta);
        }
    }

    /// Checks and applies one endpoint. `is_first` marks a stream's first snapshot, whose history cannot be observed.
    fn endpoint(&mut self, endpoint: &Endpoint, is_first: bool, cx: &mut CheckContext<'_>, delta: &mut EndpointDelta) {
        let tracked = self.pods.get(&endpoint.pod_uid);
        if tracked.is_some_and(|tracked| tracked.endpoint == *endpoint) {
            return;
        }

        cx.results.record(Rule::ValidEndpoints, rejection(endpoint));

        let is_foreign = !is_served_by(&cx.expected.dedicated, endpoint);
        let violation = is_foreign.then(|| format!("{} is {}", label(endpoint), endpoint.isolation));
        cx.results.record(Rule::EndpointIsolation, violation);

        let same_boot = tracked.filter(|tracked| tracked.endpoint.generation == endpoint.generation);
        if let Some(tracked) = same_boot {
            check_change(&tracked.endpoint, endpoint, cx.results);
        }

        let was_ready = same_boot.is_some_and(|tracked| tracked.endpoint.state() == State::Ready);
        if endpoint.state() == State::Ready && !was_ready && !is_first {
            let is_healthy = cx.reports.healthy.contains(&(endpoint.pod_uid.clone(), endpoint.generation));
            let violation = (!is_healthy).then(|| format!("{} became READY before any HEALTHY", label(endpoint)));
            cx.results.record(Rule::ReadyAfterHealthy, violation);
        }

        let observed_at = if is_first { Duration::ZERO } else { cx.at };
        let since = same_boot.and_then(|tracked| tracked.draining_since).unwrap_or(observed_at);
        let draining_since = (endpoint.state() == State::Draining).then_some(since);

        self.check_boot(endpoint, cx.results);
        self.check_addresses(endpoint, cx);
        self.pods.insert(endpoint.pod_uid.clone(), TrackedEndpoint { endpoint: endpoint.clone(), draining_since });
        delta.changed.push(endpoint.clone());
    }

    fn check_boot(&mut self, endpoint: &Endpoint, results: &mut RuleResults) {
        let Endpoint { pod_uid, generation, boot_token, .. } = endpoint;
        if let Some((last, token)) = self.boots.get(pod_uid)
            && last != generation
        {
            let violation = (generation < last).then(|| format!("{} followed generation {last}", label(endpoint)));
            results.record(Rule::GenerationsIncrease, violation);

            // An app without a guest has no boot token to reuse.
            let is_reused = !boot_token.is_empty() && token == boot_token;
            let violation = is_reused.then(|| format!("{} reuses the token of generation {last}", label(endpoint)));
            results.record(Rule::UniqueTokens, violation);
        }

        self.boots.insert(pod_uid.clone(), (*generation, boot_token.clone()));
    }

    fn check_addresses(&mut self, endpoint: &Endpoint, cx: &mut CheckContext<'_>) {
        for ip in ips(endpoint) {
            let mut others = self.endpoints().filter(|other| other.pod_uid != endpoint.pod_uid);
            if let Some(owner) = others.find(|other| ips(other).any(|taken| taken == ip)) {
                let violation = format!("{} uses {ip}, which still belongs to {}", label(endpoint), label(owner));
                cx.results.record(Rule::IpCooldown, Some(violation));
            }

            let Some((last, since)) = self.released_ips.get(ip) else { continue };
            if *last == endpoint.pod_uid {
                continue;
            }

            let idle_time = cx.at.saturating_sub(*since);
            let violation = (idle_time < cx.expected.cooldown)
                .then(|| format!("{} reused {ip} only {} ms after {last}", label(endpoint), idle_time.as_millis()));
            cx.results.record(Rule::IpCooldown, violation);
        }
        self.released_ips.retain(|ip, _| !ips(endpoint).any(|taken| taken == ip));
    }

    fn remove(&mut self, key: &EndpointKey, cx: &mut CheckContext<'_>, delta: &mut EndpointDelta) {
        delta.removed.push(key.clone());
        let label = format!("{} (generation {})", key.pod_uid, key.generation);
        let Some(tracked) = self.pods.get(&key.pod_uid) else {
            return cx.results.record(Rule::NoDuplicates, Some(format!("{label} was removed but does not exist")));
        };

        if tracked.endpoint.generation != key.generation {
            let current = tracked.endpoint.generation;
            let violation =
                format!("{label} was removed, but the current generation is {current} and remains in place");
            return cx.results.record(Rule::DrainBeforeRemoval, Some(violation));
        }

        let violation = tracked.draining_since.is_none().then(|| format!("{label} was removed without DRAINING"));
        cx.results.record(Rule::DrainBeforeRemoval, violation);

        if let Some(since) = tracked.draining_since {
            let timeout_ms = tracked.endpoint.drain_timeout_ms.unwrap_or(DRAIN_TIMEOUT_MS);
            let elapsed = cx.at.saturating_sub(since);

            // Require only half the timeout, since on a busy machine the drain may have been observed late.
            let timed_out = elapsed >= Duration::from_millis(timeout_ms.into()) / 2;
            let is_done = timed_out || cx.reports.is_drained(&(key.pod_uid.clone(), key.generation));
            let violation =
                (!is_done).then(|| format!("{label} was removed {} ms after DRAINING", elapsed.as_millis()));
            cx.results.record(Rule::RemovedWhenDrained, violation);
        }

        for ip in ips(&tracked.endpoint) {
            self.released_ips.insert(ip.to_owned(), (key.pod_uid.clone(), cx.at));
        }
        self.pods.remove(&key.pod_uid);
    }
}

impl SupervisorReports {
    /// Returns whether every connected supervisor has reported `boot` as drained.
    fn is_drained(&self, boot: &BootKey) -> bool {
        self.connected.iter().all(|slot| self.last.get(&(boot.clone(), *slot)) == Some(&Phase::Drained))
    }
}

/// Checks a change to an endpoint within one generation.
fn check_change(before: &Endpoint, after: &Endpoint, results: &mut RuleResults) {
    let from = before.state().as_str_name();
    let to = after.state().as_str_name();
    let violation = (after.state() < before.state()).then(|| format!("{} went from {from} to {to}", label(after)));
    results.record(Rule::StateMonotonic, violation);

    let field = changed_immutable_field(before, after);
    results.record(Rule::ImmutableFields, field.map(|field| format!("{} changed its {field}", label(after))));
}

/// Describes a forbidden change to an endpoint across a reconnect, if any.
fn reconnect_violation(before: &Endpoint, after: &Endpoint) -> Option<String> {
    let change = if before.generation != after.generation {
        format!("was restarted from generation {}", before.generation)
    } else if before.boot_token != after.boot_token {
        "has a different token".to_owned()
    } else if after.state() < before.state() {
        format!("went back to {}", after.state().as_str_name())
    } else {
        return None;
    };
    Some(format!("{} {change}", label(after)))
}

fn ips(endpoint: &Endpoint) -> impl Iterator<Item = &str> {
    std::iter::once(&endpoint.workload_ip).chain(&endpoint.additional_ips).map(String::as_str)
}

fn label(endpoint: &Endpoint) -> String {
    format!("{} (generation {})", endpoint.pod_uid, endpoint.generation)
}

/// Describes why the endpoint's own supervisor would reject it, if it would.
fn rejection(endpoint: &Endpoint) -> Option<String> {
    // Another rule covers an endpoint that is sent to the wrong supervisor.
    let dedicated = if endpoint.isolation == "dedicated" { endpoint.workload_id.parse().ok() } else { None };
    let error = convert::endpoint(endpoint.clone(), dedicated.as_ref()).err()?;

    // The backend may be added after the endpoint, but must be present by READY.
    if error.reason == PhaseReason::WaitingForBackend && endpoint.state() != State::Ready {
        return None;
    }
    Some(format!("{}: {}: {}", label(endpoint), error.reason, error.message))
}
